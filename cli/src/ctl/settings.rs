//! The cluster's settings: shown, and changed while it runs.

use anyhow::Result;
use flotilla_client::Client;
use flotilla_proto::ctrl_v1::settings::SETTINGS;
use serde_json::{Value, json};

use crate::GlobalArgs;
use crate::output;
use crate::table::{self, table};

/// Parses `NAME=VALUE`. Whether there is such a setting is the controller's to say.
pub fn parse(text: &str) -> Result<(String, String), String> {
    let (name, value) = text
        .split_once('=')
        .filter(|(name, value)| !name.is_empty() && !value.is_empty())
        .ok_or_else(|| {
            format!("{text:?} is not NAME=VALUE as in moves-max=2; `flotilla ctl settings` lists the names")
        })?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Changes what is to be changed, one after the other, then shows all.
pub async fn run(common: &GlobalArgs, client: &Client, changes: Vec<(String, String)>) -> Result<()> {
    for (name, value) in &changes {
        client.admin().configure(name, value).await?;
    }
    let settings = client.admin().registry().await?.settings.unwrap_or_default();
    if common.json {
        let all = SETTINGS.iter().map(|setting| (setting.name.to_owned(), json!(setting.value(&settings))));
        return output::json(&json!({ "settings": all.collect::<serde_json::Map<String, Value>>() }));
    }
    let mut rows = table(["setting", ">value", "what it is"]);
    for setting in SETTINGS {
        let value = setting.value(&settings).map_or_else(|| "default".to_owned(), |value| value.to_string());
        rows.add_row([setting.name.to_owned(), value, setting.description.to_owned()]);
    }
    output::raw(&[table::render(&rows).as_bytes()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_requires_name_and_value() {
        assert_eq!(parse("moves-max=2").unwrap(), ("moves-max".to_owned(), "2".to_owned()));
        for text in ["", "moves-max", "=2", "moves-max="] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
