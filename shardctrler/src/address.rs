//! Validation of the `host:port` address that a node registers.

use std::net::IpAddr;

/// The maximum address length: a 255-byte DNS name, a colon and a 5-digit port.
pub(crate) const ADDRESS_BYTES_MAX: usize = 261;

/// Checks that `text` has the form `host:port`, with an IPv6 host in brackets. The error is the reason why it
/// does not.
pub(crate) fn check(text: &str) -> Result<(), &'static str> {
    if text.len() > ADDRESS_BYTES_MAX {
        return Err("the address is longer than 261 bytes");
    }
    let (host, port) = text.rsplit_once(':').ok_or("the port is missing")?;
    check_host(host)?;
    let digits = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
    match port.parse::<u16>() {
        Ok(number) if digits && number > 0 => Ok(()),
        _ => Err("the port is not a number from 1 to 65535"),
    }
}

/// Returns whether the host of the address `text` is a wildcard such as `0.0.0.0` or `[::]`. A process can
/// listen on one, but it names no host to connect to.
pub fn is_wildcard(text: &str) -> bool {
    let host = text.rsplit_once(':').map_or(text, |(host, _)| host).trim_matches(['[', ']']);
    // Resolvers also accept short forms of an IPv4 address, such as `0`.
    let is_zeros = !host.is_empty() && host.bytes().all(|byte| matches!(byte, b'0' | b'.'));
    is_zeros || host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_unspecified())
}

fn check_host(host: &str) -> Result<(), &'static str> {
    if host.is_empty() {
        return Err("the host is missing");
    }
    if host.chars().any(|c| c.is_whitespace() || c.is_control() || c == '/' || c == '@') {
        return Err("the host contains whitespace, a control character, '/' or '@'");
    }
    match host.strip_prefix('[') {
        Some(rest) if rest.len() > 1 && rest.ends_with(']') => Ok(()),
        Some(_) => Err("the bracket around the host is not closed"),
        None if host.contains(':') => Err("an IPv6 host must be enclosed in brackets"),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_valid_host_and_port() {
        for good in ["127.0.0.1:7101", "localhost:1", "db-3.example.org:65535", "[::1]:7101"] {
            assert_eq!(check(good), Ok(()), "{good}");
        }
    }

    #[test]
    fn recognizes_every_spelling_of_a_wildcard() {
        for wildcard in ["0.0.0.0:1", "0:1", "[::]:1", "[0::0]:1", "[::ffff:0.0.0.0]:1"] {
            assert!(is_wildcard(wildcard), "{wildcard}");
        }
        for host in ["10.0.0.0:1", "[::1]:1", "0.example.org:1"] {
            assert!(!is_wildcard(host), "{host}");
        }
    }

    #[test]
    fn rejects_malformed_addresses() {
        for bad in [
            "",
            ":",
            "7101",
            "host",
            "host:",
            ":7101",
            "host:0",
            "host:65536",
            "host:+1",
            "host:1 ",
            "a b:1",
            "::1:7101",
            "[::1:7101",
            "[]:1",
            "http://host:1",
            "host:port",
            "host\n:1",
            "host:1:",
        ] {
            assert!(check(bad).is_err(), "{bad:?}");
        }
        assert!(check(&format!("{}:1", "h".repeat(300))).is_err());
    }
}
