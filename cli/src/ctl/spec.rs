//! A new group as it is typed: `3=1,2,3`.

use flotilla_proto::ctrl_v1::NewGroup;

/// Parses `GID=NODE,NODE,...`. Whether the group may join is the controller's to say.
pub fn parse(text: &str) -> Result<NewGroup, String> {
    let invalid = |reason: String| format!("{text:?} is not GID=NODE,NODE,... as in 3=1,2,3: {reason}");
    let (gid, nodes) = text.split_once('=').ok_or_else(|| invalid("the = is missing".into()))?;
    let gid = parse_id(gid).map_err(|bad| invalid(format!("the group {bad:?} is no number")))?;
    let nodes: Result<Vec<u64>, String> = nodes.split(',').map(parse_id).collect();
    let nodes = nodes.map_err(|bad| invalid(format!("the node {bad:?} is no number")))?;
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
