//! Parses the group argument of `ctl join`, such as `3=1,2,3`.

use flotilla_proto::ctrl_v1::NewGroup;

/// Parses `GID=NODE,NODE,...`. The controller, not this function, checks whether the group may join.
///
/// # Errors
/// Returns a message for the user if the `=` is missing or an id is not a decimal number.
pub fn parse(text: &str) -> Result<NewGroup, String> {
    let invalid = |reason: String| format!("{reason}; expected GID=NODE,NODE,... such as 3=1,2,3");
    let (gid, nodes) = text.split_once('=').ok_or_else(|| invalid("'=' is missing".into()))?;
    let gid = parse_id(gid).map_err(|bad| invalid(format!("group id {bad:?} is not a number")))?;
    let nodes: Result<Vec<u64>, String> = nodes.split(',').map(parse_id).collect();
    let nodes = nodes.map_err(|bad| invalid(format!("node id {bad:?} is not a number")))?;
    Ok(NewGroup { gid, nodes })
}

fn parse_id(text: &str) -> Result<u64, String> {
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|_| digits).ok_or_else(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_group_spec_and_rejects_malformed() {
        let group = parse("3=1,2,30").unwrap();
        assert_eq!((group.gid, group.nodes), (3, vec![1, 2, 30]));
        for text in ["", "3", "3=", "3=1,", "=1", "x=1", "3=a", "3=1,,2", "-3=1", "3=1 ,2", "+3=1"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
