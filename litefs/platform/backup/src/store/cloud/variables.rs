//! Reads a store's settings from the environment, and keeps its credentials out of messages.

use std::str::FromStr;

use litefs_config::{BACKUP_VARIABLES, Env};

/// The name of a variable that holds a credential has one of these parts.
const CREDENTIAL_NAMES: [&str; 6] = ["ACCOUNT", "CREDENTIAL", "KEY", "SAS", "SECRET", "TOKEN"];

/// The variables of a process that are not empty.
pub(super) struct Variables(Vec<(String, String)>);

impl Variables {
    pub(super) fn of_process() -> Variables {
        let texts = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.to_str()?.trim().to_owned()))
        });
        Variables(texts.filter(|(_, value)| !value.is_empty()).collect())
    }

    /// Returns the settings of the provider whose variables begin with `provider`.
    ///
    /// If the backup has a variable of its own, all usual ones are the program's. A mixture would
    /// send the backup's keys to the program's endpoint.
    pub(super) fn settings<K: FromStr>(&self, provider: &str) -> Vec<(K, String)> {
        let after = |prefix: &str| {
            let setting = |(name, value): &(String, String)| {
                let name = name.strip_prefix(prefix)?;
                let key = name.to_ascii_lowercase().parse().ok()?;
                name.starts_with(provider).then(|| (key, value.clone()))
            };
            Vec::from_iter(self.0.iter().filter_map(setting))
        };
        match after(BACKUP_VARIABLES) {
            own if own.is_empty() => after(""),
            own => own,
        }
    }

    /// Puts the names of variables in place of their credentials. `object_store` quotes a value
    /// that it cannot use (`OpenCredentials` in its src/gcp/credential.rs).
    pub(super) fn hide(self, message: &str) -> String {
        let is_credential =
            |(name, _): &(String, String)| CREDENTIAL_NAMES.iter().any(|part| name.contains(part));
        Env::new(self.0.into_iter().filter(is_credential), String::new()).hide(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(all: &[(&str, &str)]) -> Variables {
        Variables(Vec::from_iter(
            all.iter().map(|(k, v)| ((*k).into(), (*v).into())),
        ))
    }

    #[test]
    fn one_variable_of_the_backup_leaves_all_usual_ones_to_the_program() {
        let usual = [("AWS_ENDPOINT", "uploads"), ("AZURE_TOKEN", "t")];
        let own = [usual[0], usual[1], ("LITEFS_BACKUP_AWS_REGION", "eu")];
        for (all, provider, key, value) in [
            (&usual[..], "AWS_", "aws_endpoint", "uploads"),
            (&own, "AWS_", "aws_region", "eu"),
            (&own, "AZURE_", "azure_token", "t"),
        ] {
            let found = variables(all).settings::<String>(provider);
            assert_eq!(found, [(key.to_owned(), value.to_owned())]);
        }
    }

    #[test]
    fn a_message_keeps_the_server_and_loses_each_form_of_a_credential() {
        const KEY: &str = r#"{"private_key": "BEGIN\nAbCdEfGhIjKlMnOpQrSt\nEND"}"#;
        let all = [
            ("GOOGLE_SERVICE_ACCOUNT", KEY),
            ("AWS_ENDPOINT", "store.example.internal"),
        ];
        for quoted in [KEY.to_owned(), format!("{KEY:?}"), KEY[16..50].to_owned()] {
            let hidden = variables(&all).hide(&format!("store.example.internal: {quoted}"));
            assert!(hidden.starts_with("store.example.internal: "), "{hidden}");
            assert!(hidden.contains("${GOOGLE_SERVICE_ACCOUNT}") && !hidden.contains("AbCd"));
        }
    }
}
