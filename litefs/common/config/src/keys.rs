//! Every key of the config file, once; and the nearest of them to a key that does not exist.

/// The dotted paths of all keys, in the order of docs/reference/configuration.md.
pub const KEYS: &[&str] = &[
    "exec",
    "exec.cmd",
    "exec.if-candidate",
    "exec.if-primary",
    "exec.background",
    "exec.migrate",
    "exec.name",
    "exit-on-error",
    "skip-sync",
    "release",
    "deploy.check",
    "deploy.start-timeout",
    "deploy.stop-timeout",
    "deploy.sources",
    "sleep.after",
    "sleep.wake",
    "strict-verify",
    "memory",
    "data.dir",
    "data.compress",
    "data.retention",
    "data.retention-monitor-interval",
    "data.retention-size",
    "data.retain-without-replicas",
    "data.segment-size",
    "data.encryption-key-file",
    "fuse.dir",
    "fuse.allow-other",
    "fuse.list-virtual",
    "fuse.debug",
    "fuse.passthrough",
    "fuse.replica-wal",
    "fuse.threads",
    "http.addr",
    "http.snapshot-timeout",
    "security.secret-file",
    "security.secret-env",
    "security.tokens-file",
    "lease.type",
    "lease.hostname",
    "lease.advertise-url",
    "lease.candidate",
    "lease.databases",
    "lease.reconnect-delay",
    "lease.promote",
    "lease.peers",
    "lease.ttl",
    "lease.region",
    "lease.priority",
    "lease.layout",
    "lease.home",
    "lease.witness",
    "lease.if-copied",
    "lease.demote-delay",
    "lease.consul.url",
    "lease.consul.key",
    "lease.consul.ttl",
    "lease.consul.lock-delay",
    "durability",
    "calls-wait",
    "write-forwarding",
    "places",
    "adopt",
    "files.paths",
    "files.except",
    "log.format",
    "log.timestamp",
    "log.debug",
    "otlp.endpoint",
    "otlp.headers",
    "otlp.sample-ratio",
    "otlp.service-name",
    "doctor.ignore",
    "incidents.webhook",
    "proxy.target",
    "proxy.addr",
    "proxy.db",
    "proxy.max-lag",
    "proxy.debug",
    "proxy.passthrough",
    "proxy.always-forward",
    "proxy.local",
    "proxy.session-cookies",
    "proxy.primary-redirect-timeout",
    "proxy.read-timeout",
    "proxy.write-timeout",
    "proxy.read-header-timeout",
    "proxy.idle-timeout",
    "proxy.consistency",
    "proxy.wait-timeout",
    "proxy.redirect",
    "proxy.served-by",
    "proxy.transparent",
    "proxy.cache",
    "proxy.cache-paths",
    "backup.url",
    "backup.interval",
    "backup.retention",
    "backup.databases",
    "backup.restore",
    "backup.encrypt",
    "backup.type",
    "backup.path",
    "backup.cluster",
    "backup.auth-token",
    "tracing.path",
    "tracing.enabled",
    "tracing.max-size",
    "tracing.max-count",
    "tracing.compress",
];

/// Keys of the last release that are gone, each with the reason and the upgrade step.
const REMOVED: [(&str, &str, &str); 2] = [
    (
        "proxy.retry-on-primary",
        "no status makes a request run again",
        "remove it, and list the pages that only the primary can serve in proxy.always-forward",
    ),
    (
        "security.allow-plaintext",
        "nodes always use TLS",
        "remove the key once every node has the secret; \"Upgrade notes\" in CHANGELOG.md has the steps",
    ),
];

/// Returns the error for a key that is gone.
pub(crate) fn removal(path: &str) -> Option<super::ConfigError> {
    let (key, reason, step) = REMOVED.into_iter().find(|(key, ..)| *key == path)?;
    let problem = format!("this key is gone, because {reason}");
    Some(super::ConfigError::setting(key, problem, step))
}

/// Finds the first key of `document`, in its order, that is not in [`KEYS`]; gives its dotted path.
pub(crate) fn first_unknown(document: &yaml_serde::Value) -> Option<String> {
    unknown_under("", document)
}

fn unknown_under(prefix: &str, value: &yaml_serde::Value) -> Option<String> {
    match value {
        yaml_serde::Value::Mapping(mapping) => mapping.iter().find_map(|(name, value)| {
            let path = join(prefix, &scalar_text(name));
            if is_section(&path) {
                return unknown_under(&path, value);
            }
            (!is_key(&path)).then_some(path)
        }),
        yaml_serde::Value::Sequence(items) => {
            items.iter().find_map(|item| unknown_under(prefix, item))
        }
        _ => None,
    }
}

/// The known key that `path` most resembles, by edits to the whole path or to its last word.
pub(crate) fn nearest(path: &str) -> Option<&'static str> {
    let near = |candidate: &'static str| {
        let whole = strsim::osa_distance(path, candidate);
        let word = strsim::osa_distance(last_word(path), last_word(candidate));
        // A right word in the wrong section is one more mistake than in the right one.
        let elsewhere = usize::from(section(path) != section(candidate));
        (whole.min(word + elsewhere), whole, candidate)
    };
    let sections = KEYS
        .iter()
        .map(|key| section(key))
        .filter(|section| !section.is_empty());
    let (distance, _, best) = KEYS.iter().copied().chain(sections).map(near).min()?;
    (distance <= 1.max(last_word(path).len() / 3)).then_some(best)
}

fn is_key(path: &str) -> bool {
    KEYS.contains(&path)
}

fn is_section(path: &str) -> bool {
    let below = |key: &&str| {
        key.strip_prefix(path)
            .is_some_and(|rest| rest.starts_with('.'))
    };
    KEYS.iter().any(below)
}

fn section(path: &str) -> &str {
    path.rsplit_once('.').map_or("", |(section, _)| section)
}

fn last_word(path: &str) -> &str {
    path.rsplit_once('.').map_or(path, |(_, word)| word)
}

fn join(prefix: &str, name: &str) -> String {
    if prefix.is_empty() {
        name.to_owned()
    } else {
        format!("{prefix}.{name}")
    }
}

/// A mapping's key as text; keys are nearly always strings.
fn scalar_text(value: &yaml_serde::Value) -> String {
    match value {
        yaml_serde::Value::String(text) => text.clone(),
        other => yaml_serde::to_string(other)
            .unwrap_or_default()
            .trim_end()
            .to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelled_key_suggests_the_nearest_one() {
        for (path, want) in [
            ("lease.typ", Some("lease.type")),
            ("leas", Some("lease")),
            ("lease.advertise_url", Some("lease.advertise-url")),
            ("advertise-url", Some("lease.advertise-url")),
            ("fuse.data", Some("data")),
            ("data.retension", Some("data.retention")),
            ("retention", Some("data.retention")),
            ("backup.retension", Some("backup.retention")),
            ("lease.consul.lockdelay", Some("lease.consul.lock-delay")),
            ("exec.command", None),
            ("exec.if_candidate", Some("exec.if-candidate")),
            ("exit_on_error", Some("exit-on-error")),
            ("completely-different", None),
            ("", None),
        ] {
            assert_eq!(nearest(path), want, "{path}");
        }
    }
}
