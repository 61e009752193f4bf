//! Flags as LiteFS takes them, rewritten to what clap takes.
//!
//! | written | becomes |
//! |---|---|
//! | `-config x`, `-config=x` | `--config x`, `--config=x` |
//! | `-promote=true`, `-promote=false` | `--promote`, nothing |

use std::ffi::OsString;

use clap::Command;

/// Rewrites the flags of `command` and its subcommands, up to the first `--`. Leaves everything else
/// as it is.
pub(super) fn normalize(
    command: &Command,
    args: impl IntoIterator<Item = OsString>,
) -> Vec<OsString> {
    let mut is_ours = true;
    let rewritten = |arg: OsString| {
        is_ours &= arg != "--";
        match arg.to_str().filter(|_| is_ours) {
            Some(text) => rewrite(command, text),
            None => Some(arg),
        }
    };
    args.into_iter().filter_map(rewritten).collect()
}

/// Returns whether the flag with this name takes a value, if there is such a flag.
fn takes_value(command: &Command, name: &str) -> Option<bool> {
    let own = command
        .get_arguments()
        .find(|arg| arg.get_long() == Some(name));
    let own = own.map(|arg| arg.get_action().takes_values());
    own.or_else(|| {
        command
            .get_subcommands()
            .find_map(|sub| takes_value(sub, name))
    })
}

/// Returns the flag as clap takes it, or `None` for a switch that is switched off.
fn rewrite(command: &Command, arg: &str) -> Option<OsString> {
    let Some(flag) = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')) else {
        return Some(arg.into());
    };
    let (name, value) = flag
        .split_once('=')
        .map_or((flag, None), |(n, v)| (n, Some(v)));
    // clap adds these two only when it parses.
    let built_in = matches!(name, "help" | "version").then_some(false);
    match (built_in.or_else(|| takes_value(command, name)), value) {
        (None, _) => Some(arg.into()),
        (Some(false), Some("true" | "1")) => Some(format!("--{name}").into()),
        (Some(false), Some("false" | "0")) => None,
        (Some(_), _) => Some(format!("--{flag}").into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_flags_before_the_double_dash_are_rewritten() {
        for (given, want) in [
            ("mount -config x", "mount --config x"),
            (
                "mount -config=x=y -fuse.debug",
                "mount --config=x=y --fuse.debug",
            ),
            ("mount --config x -v -h", "mount --config x -v -h"),
            (
                "run -promote=true -debug=false -- app -config y",
                "run --promote -- app -config y",
            ),
            ("mount --tracing=0 -tracing=maybe", "mount --tracing=maybe"),
            (
                "dev -regions fra -if-primary",
                "dev --regions fra --if-primary",
            ),
            ("export -configs -x - name", "export -configs -x - name"),
        ] {
            let given = given.split(' ').map(OsString::from);
            assert_eq!(
                normalize(&crate::help::command(), given).join(" ".as_ref()),
                want
            );
        }
    }
}
