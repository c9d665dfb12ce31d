//! Parses `--endpoints`: comma-separated `host:port` addresses, where a bare port uses the preceding host.

/// The addresses of the first three nodes of a default `flotilla up` cluster.
pub(crate) const DEFAULT_ENDPOINTS: &str = "127.0.0.1:7101,7102,7103";

/// The client addresses of one or more nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Endpoints(pub Vec<String>);

/// Parses a list of endpoints and drops duplicates.
///
/// # Errors
/// Returns a message for the user if an item is not a valid address.
pub fn parse(text: &str) -> Result<Endpoints, String> {
    let mut addresses: Vec<String> = Vec::new();
    for item in text.split(',').map(str::trim) {
        let previous_host =
            addresses.last().and_then(|last| last.rsplit_once(':')).map(|(host, _)| host.to_owned());
        let address = match (item.rsplit_once(':'), previous_host) {
            (Some(_), _) => item.to_owned(),
            (None, Some(host)) if !item.is_empty() => format!("{host}:{item}"),
            _ => return Err(format!("invalid address {item:?}: expected host:port, such as 127.0.0.1:7101")),
        };
        validate(&address)?;
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    Ok(Endpoints(addresses))
}

/// Checks that `address` has the form `host:port`. It does not resolve the host.
///
/// # Errors
/// Returns a message for the user that names the malformed part.
pub fn validate(address: &str) -> Result<(), String> {
    let invalid = |reason: &str| {
        format!("invalid address {address:?}: {reason} (expected host:port, such as 127.0.0.1:7101)")
    };
    let (host, port) = address.rsplit_once(':').ok_or_else(|| invalid("the port is missing"))?;
    let bracketed = host.starts_with('[') && host.ends_with(']');
    if host.is_empty() {
        return Err(invalid("the host is missing"));
    }
    if host.contains("://") || host.contains(['/', '@', ' ']) {
        return Err(invalid("omit the scheme and path"));
    }
    if host.contains(':') && !bracketed {
        return Err(invalid("an IPv6 address must be in brackets"));
    }
    match port.parse::<u16>() {
        Ok(1..) if port.bytes().all(|byte| byte.is_ascii_digit()) => Ok(()),
        _ => Err(invalid("the port must be a number from 1 to 65535")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bare_port_inherits_previous_host() {
        let addresses = parse(DEFAULT_ENDPOINTS).unwrap();
        assert_eq!(addresses.0, ["127.0.0.1:7101", "127.0.0.1:7102", "127.0.0.1:7103"]);
        assert_eq!(parse("[::1]:1, db:2,3,3").unwrap().0, ["[::1]:1", "db:2", "db:3"]);
    }

    #[test]
    fn rejects_malformed_endpoints() {
        for text in
            ["", "7101", "host", "host:", ":1", "host:0", "host:70000", "http://a:1", "a:1,,b:2", "::1:7"]
        {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
