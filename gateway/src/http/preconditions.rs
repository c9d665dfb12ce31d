//! Conditional requests (RFC 9110, section 13). A key's entity tag is its version in quotes. As in every
//! API, a missing key has version 0.
//!
//! Keys have no modification date, so `If-Modified-Since` and `If-Unmodified-Since` are ignored.

use flotilla_proto::v1::compare_and_set_request::Expected;
use http::header::{IF_MATCH, IF_NONE_MATCH};
use http::{HeaderMap, HeaderName, HeaderValue};

use super::error::ApiError;

/// Returns the `ETag` of a key at `version`.
pub(super) fn etag(version: u64) -> HeaderValue {
    HeaderValue::try_from(format!("\"{version}\"")).expect("digits and quotes are valid in a header")
}

/// The value of `If-Match` or `If-None-Match`.
#[derive(Debug, PartialEq, Eq)]
enum Tags {
    /// `*`, which matches any key that exists.
    Any,
    /// The listed versions. A tag that cannot match any version is left out.
    Versions(Vec<u64>),
}

/// How entity tags are compared.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Comparison {
    /// A weak tag matches nothing.
    Strong,
    /// A weak tag matches like a strong one.
    Weak,
}

/// The preconditions of a request.
#[derive(Debug)]
pub(super) struct Preconditions {
    if_match: Option<Tags>,
    if_none_match: Option<Tags>,
}

/// How a write can enforce its preconditions.
#[derive(Debug, PartialEq)]
pub(super) enum Plan {
    /// There are none.
    Unconditional,
    /// They are equivalent to this condition of a compare-and-set.
    Expect(Expected),
    /// The version must be read and evaluated first.
    ReadFirst,
}

impl Preconditions {
    /// Parses the headers. A malformed one is an error, because ignoring it could overwrite data.
    pub(super) fn parse(headers: &HeaderMap) -> Result<Self, ApiError> {
        let if_match = parse_header(headers, &IF_MATCH, Comparison::Strong)?;
        Ok(Self { if_match, if_none_match: parse_header(headers, &IF_NONE_MATCH, Comparison::Weak)? })
    }

    /// Returns whether `If-Match` holds for a key at `version`, or for a missing key (`None`).
    pub(super) fn if_match_holds(&self, version: Option<u64>) -> bool {
        self.if_match.as_ref().is_none_or(|tags| tags.matches(version))
    }

    /// Returns whether both headers hold.
    pub(super) fn hold(&self, version: Option<u64>) -> bool {
        self.if_match_holds(version) && !self.if_none_match.as_ref().is_some_and(|tags| tags.matches(version))
    }

    pub(super) fn plan(&self) -> Plan {
        match (&self.if_match, &self.if_none_match) {
            (None, None) => Plan::Unconditional,
            (None, Some(Tags::Any)) => Plan::Expect(Expected::ExpectedAbsent(true)),
            (Some(Tags::Any), None) => Plan::Expect(Expected::ExpectedExists(true)),
            (Some(Tags::Versions(versions)), None) if versions.len() == 1 => {
                Plan::Expect(Expected::ExpectedVersion(versions[0]))
            }
            _ => Plan::ReadFirst,
        }
    }
}

impl Tags {
    fn matches(&self, version: Option<u64>) -> bool {
        match self {
            Self::Any => version.is_some(),
            Self::Versions(versions) => versions.contains(&version.unwrap_or(0)),
        }
    }
}

fn parse_header(
    headers: &HeaderMap,
    name: &HeaderName,
    comparison: Comparison,
) -> Result<Option<Tags>, ApiError> {
    let lines: Vec<&[u8]> = headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
    if lines.is_empty() {
        return Ok(None);
    }
    let tags = parse_tags(&lines.join(&b','), comparison).ok_or_else(|| {
        ApiError::invalid(format!(
            "the {name} header is malformed: it must be * or a list of entity tags in double quotes, such as \
             \"7\"; send the ETag exactly as it was received"
        ))
    });
    tags.map(Some)
}

fn parse_tags(text: &[u8], comparison: Comparison) -> Option<Tags> {
    if text.trim_ascii() == b"*" {
        return Some(Tags::Any);
    }
    let mut rest = text.trim_ascii();
    let mut versions = Vec::new();
    let mut is_empty = true;
    while !rest.is_empty() {
        // A list may have empty elements.
        if let Some(after) = rest.strip_prefix(b",") {
            rest = after.trim_ascii_start();
            continue;
        }
        let weak = rest.strip_prefix(b"W/");
        let quoted = weak.unwrap_or(rest).strip_prefix(b"\"")?;
        let (tag, after) = quoted.split_at(quoted.iter().position(|byte| *byte == b'"')?);
        rest = after[1..].trim_ascii_start();
        if tag.iter().any(u8::is_ascii_whitespace) || !(rest.is_empty() || rest.starts_with(b",")) {
            return None;
        }
        is_empty = false;
        // Tags are compared as strings, so "07" is not the tag of version 7.
        let version = str::from_utf8(tag).ok().and_then(|tag| tag.parse::<u64>().ok());
        let can_match = |version: &u64| {
            version.to_string().as_bytes() == tag && (weak.is_none() || comparison == Comparison::Weak)
        };
        versions.extend(version.filter(can_match));
    }
    // An empty header is most likely an unset variable in a script.
    (!is_empty).then_some(Tags::Versions(versions))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(headers: &[(HeaderName, &'static str)]) -> Result<Preconditions, ApiError> {
        let headers = headers.iter().map(|(name, value)| (name.clone(), HeaderValue::from_static(value)));
        Preconditions::parse(&headers.collect())
    }

    #[test]
    fn if_match_compares_strongly_and_if_none_match_weakly() {
        // The header's value, and whether it matches version 7 strongly and weakly.
        let cases = [
            (r#""7""#, true, true),
            ("*", true, true),
            (r#" "a,b", ,"7","#, true, true),
            (r#"W/"7""#, false, true),
            (r#""07", "+7", "8", """#, false, false),
        ];
        for (value, strongly, weakly) in cases {
            let if_match = parse(&[(IF_MATCH, value)]);
            let if_none_match = parse(&[(IF_NONE_MATCH, value)]);
            let if_match = if_match.unwrap();
            let if_none_match = if_none_match.unwrap();
            assert_eq!((if_match.hold(Some(7)), if_none_match.hold(Some(7))), (strongly, !weakly), "{value}");
            assert_eq!((if_match.hold(None), if_none_match.hold(None)), (false, true), "{value}");
        }
        assert!(parse(&[(IF_MATCH, r#""6""#), (IF_MATCH, r#""7""#)]).unwrap().hold(Some(7)));
    }

    #[test]
    fn malformed_preconditions_are_refused() {
        for value in ["", ",", "7", r#""7"#, r#""7" "8""#, r#"*, "7""#, r#"w/"7""#, r#""7 ""#] {
            assert!(parse(&[(IF_MATCH, value)]).is_err(), "{value}");
            assert!(parse(&[(IF_NONE_MATCH, value)]).is_err(), "{value}");
        }
    }

    #[test]
    fn single_compare_and_set_is_planned_only_if_it_is_equivalent() {
        let values = [None, Some("*"), Some(r#""0""#), Some(r#""7""#), Some(r#"W/"7""#), Some(r#""7", "8""#)];
        let mut planned = 0;
        for (if_match, if_none_match) in values.iter().flat_map(|a| values.map(|b| (*a, b))) {
            let headers = [if_match.map(|v| (IF_MATCH, v)), if_none_match.map(|v| (IF_NONE_MATCH, v))];
            let preconditions = parse(&headers.into_iter().flatten().collect::<Vec<_>>()).unwrap();
            if let Plan::Expect(expected) = preconditions.plan() {
                planned += 1;
                for version in [None, Some(6), Some(7), Some(8)] {
                    let is_match = match expected {
                        Expected::ExpectedVersion(expected) => version.unwrap_or(0) == expected,
                        Expected::ExpectedExists(_) => version.is_some(),
                        _ => version.is_none(),
                    };
                    assert_eq!(preconditions.hold(version), is_match, "{preconditions:?}");
                }
            }
        }
        assert_eq!(planned, 4);
    }
}
