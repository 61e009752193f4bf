//! Makes the digest by which a node notices that its programs get other variables or settings.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use litefs_config::Resolved;
use litefs_rpc::behaviour::digest;

/// A shell, a terminal or systemd (systemd.exec(5)) sets these at each start.
const OF_A_START: [&str; 16] = [
    "_",
    "COLUMNS",
    "HOSTNAME",
    "INVOCATION_ID",
    "JOURNAL_STREAM",
    "LINES",
    "LISTEN_PID",
    "NOTIFY_SOCKET",
    "OLDPWD",
    "POD_IP",
    "POD_UID",
    "PWD",
    "RUST_LOG",
    "SHLVL",
    "TERM",
    "WATCHDOG_PID",
];
/// The variables of platforms and login sessions begin so.
const OF_A_PLATFORM: [&str; 8] = [
    "FLY_",
    "KUBERNETES_",
    "MEMORY_PRESSURE_",
    "SSH_",
    "SUDO_",
    "SYSTEMD_",
    "TMUX",
    "XDG_SESSION_",
];

/// Returns whether a variable may change without an operator's wish, or reaches no program.
fn is_passing(name: &OsStr, value: &OsStr) -> bool {
    let (name, value) = (name.to_string_lossy(), value.to_string_lossy());
    // The kubelet adds these for each service of the namespace (`FromServices` in
    // pkg/kubelet/envvars/envvars.go).
    let has_protocol = |protocol: &str| {
        let is_link = name.ends_with("_PORT") && value.starts_with(&format!("{protocol}://"));
        is_link
            || name.contains("_PORT_") && name.contains(&format!("_{}", protocol.to_uppercase()))
    };
    OF_A_START.contains(&&*name)
        || name.starts_with(litefs_config::BACKUP_VARIABLES)
        || OF_A_PLATFORM.iter().any(|start| name.starts_with(start))
        || name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || ["tcp", "udp", "sctp"].into_iter().any(has_protocol)
}

/// Returns the sum of a digest for each variable, each word of `exec`, and the check.
pub(crate) fn sum(config: &Resolved) -> u32 {
    let variables = std::env::vars_os()
        .filter(|(name, value)| !is_passing(name, value))
        .map(|(name, value)| digest([name.as_bytes(), value.as_bytes()]));
    let entries = config.exec.iter().flat_map(|entry| {
        let flags = [entry.migrate, entry.if_primary, entry.background].map(u8::from);
        (entry.argv.iter()).map(move |word| digest([&flags[..], word.as_bytes()]))
    });
    let check = config.proxy.iter().flat_map(|proxy| &proxy.routing.check);
    let check = check.map(|page| digest([page.to_string().as_bytes()]));
    let all = variables.chain(entries).chain(check);
    all.fold(0, u32::wrapping_add)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_variables_of_a_platform_or_a_shell_are_no_settings() {
        for (variable, wanted) in [
            ("FLY_MACHINE_VERSION=01H", true),
            ("OLDPWD=/", true),
            ("LITEFS_BACKUP_AWS_REGION=eu", true),
            ("SYSTEMD_EXEC_PID=7", true),
            ("REDIS_SERVICE_HOST=10.0.0.11", true),
            ("REDIS_SERVICE_PORT_HTTP=80", true),
            ("REDIS_PORT=tcp://10.0.0.11:6379", true),
            ("REDIS_PORT_6379_TCP_ADDR=10.0.0.11", true),
            ("REDIS_PORT=6379", false),
            ("API_KEY=secret", false),
            ("DATABASE_URL=file:/litefs/app.db", false),
        ] {
            let (name, value) = variable.split_once('=').unwrap();
            assert_eq!(is_passing(name.as_ref(), value.as_ref()), wanted, "{name}");
        }
    }
}
