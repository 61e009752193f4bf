//! Where log events go, and which: set up once, from section `log` and `RUST_LOG`.

use litefs_base::recent_lines::{RECENT, Source};
use litefs_config::{LogFormat, LogLevel, Resolved};
use std::{fmt, io};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, MakeWriter};
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;

/// Why logging cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum LoggingError {
    /// `RUST_LOG` is not a list of levels.
    #[error("RUST_LOG is not understood; write a level or a list such as info,litefs=debug")]
    Filter(#[source] tracing_subscriber::filter::ParseError),
    /// Logging was set up before.
    #[error("logging is already set up")]
    Again(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// Sends events to `file`, or else to stderr, for the rest of the process's life.
///
/// # Errors
/// [`LoggingError`], with nothing changed.
pub fn init(config: &Resolved, file: Option<std::fs::File>) -> Result<(), LoggingError> {
    let rust_log = std::env::var("RUST_LOG").ok();
    let is_journal = file.is_none() && is_stderr_the_journal();
    let writer = file.map_or_else(|| BoxMakeWriter::new(io::stderr), BoxMakeWriter::new);
    let subscriber = subscriber(config, rust_log.as_deref(), is_journal, writer)?;
    let subscriber = Remember.with_subscriber(subscriber);
    let set = match config.fuse.debug {
        // fuser logs requests by the crate `log`, and only this call forwards those records.
        true => subscriber.try_init().map_err(Into::into),
        false => tracing::subscriber::set_global_default(subscriber).map_err(Into::into),
    };
    set.map_err(LoggingError::Again)
}

/// Keeps the newest events for the dashboard, without those for debugging.
struct Remember;

impl<S: tracing::Subscriber> Layer<S> for Remember {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        let source = match *event.metadata().level() {
            tracing::Level::ERROR => Source::Error,
            tracing::Level::WARN => Source::Warning,
            tracing::Level::INFO => Source::Info,
            _ => return,
        };
        let mut text = String::new();
        // A string takes every write.
        let _ = DefaultFields::new().format_fields(Writer::new(&mut text), event);
        (RECENT.lock()).push(source, &text, litefs_base::clock::wall_ms());
    }
}

/// A process may inherit `JOURNAL_STREAM` with another stderr, so the variable alone says nothing.
fn is_stderr_the_journal() -> bool {
    let stream = std::env::var("JOURNAL_STREAM").unwrap_or_default();
    rustix::fs::fstat(io::stderr()).is_ok_and(|stat| is_stream(&stream, stat.st_dev, stat.st_ino))
}

/// Returns whether a value of `JOURNAL_STREAM` names this file (systemd.exec(5)).
fn is_stream(value: &str, device: u64, inode: u64) -> bool {
    value == format!("{device}:{inode}")
}

/// The text format for operators: `TIME LEVEL litefs: message key=value`.
///
/// The word `litefs` tells these lines from those of the programs, which share stderr. Scripts wait
/// for `: ready `, so the colon must stay.
struct Plain {
    has_time: bool,
}

impl<S, N> FormatEvent<S, N> for Plain
where
    S: tracing::Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &tracing::Event<'_>,
    ) -> fmt::Result {
        if self.has_time {
            SystemTime.format_time(&mut writer)?;
            writer.write_char(' ')?;
        }
        write!(writer, "{:>5} litefs: ", event.metadata().level().as_str())?;
        context.format_fields(writer.by_ref(), event)?;
        writeln!(writer)
    }
}

fn subscriber<W>(
    config: &Resolved,
    rust_log: Option<&str>,
    is_journal: bool,
    writer: W,
) -> Result<Box<dyn tracing::Subscriber + Send + Sync>, LoggingError>
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let filter = EnvFilter::try_new(directives(config, rust_log)).map_err(LoggingError::Filter)?;
    let is_debugging = (filter.max_level_hint()).is_none_or(|level| level > LevelFilter::INFO);
    let has_time = config.log.timestamp.unwrap_or(!is_journal);
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(writer);
    Ok(match (config.log.format, has_time) {
        (LogFormat::Text, _) if !is_debugging => {
            let builder = builder.with_ansi(false);
            Box::new(builder.event_format(Plain { has_time }).finish())
        }
        (LogFormat::Text, true) => Box::new(builder.with_ansi(false).finish()),
        (LogFormat::Text, false) => Box::new(builder.with_ansi(false).without_time().finish()),
        (LogFormat::Json, true) => Box::new(builder.json().finish()),
        (LogFormat::Json, false) => Box::new(builder.json().without_time().finish()),
    })
}

/// Flags beat `RUST_LOG`, which beats the file. `fuse.debug` adds the mount's requests to either.
fn directives(config: &Resolved, rust_log: Option<&str>) -> String {
    let rust_log = rust_log.filter(|value| !value.is_empty() && !config.log.level_is_from_flag);
    let base = rust_log.unwrap_or(match config.log.level {
        LogLevel::Info => "info,openraft=error",
        LogLevel::Debug => "info,litefs=debug,fuser=debug,openraft=error",
        LogLevel::Trace => "info,litefs=trace,fuser=trace",
    });
    let fuse = if config.fuse.debug {
        ",litefs_fuse=trace,fuser=debug"
    } else {
        ""
    };
    format!("{base}{fuse}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_config::{Env, Overrides, parse};
    use parking_lot::Mutex;
    use std::sync::Arc;

    fn config(log: &str, overrides: &Overrides) -> Resolved {
        let text = format!("lease: {{type: static}}\nlog: {{{log}}}");
        parse(&text, overrides, &Env::new([], "box".to_owned())).unwrap()
    }

    #[test]
    fn flags_beat_the_environment_which_beats_the_file() {
        let none = Overrides::default();
        let debug = Overrides {
            debug: true,
            ..Overrides::default()
        };
        let fuse = Overrides {
            fuse_debug: true,
            ..Overrides::default()
        };
        for (log, overrides, rust_log, want) in [
            ("", &none, None, "info,openraft=error"),
            ("", &none, Some(""), "info,openraft=error"),
            (
                "debug: true",
                &none,
                None,
                "info,litefs=debug,fuser=debug,openraft=error",
            ),
            ("debug: true", &none, Some("warn"), "warn"),
            (
                "",
                &debug,
                Some("warn"),
                "info,litefs=debug,fuser=debug,openraft=error",
            ),
            ("", &none, Some("litefs_db=debug"), "litefs_db=debug"),
            (
                "",
                &fuse,
                Some("warn"),
                "warn,litefs_fuse=trace,fuser=debug",
            ),
        ] {
            assert_eq!(directives(&config(log, overrides), rust_log), want);
        }
    }

    #[derive(Clone, Default)]
    struct Buffer(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Buffer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Returns what the journal gets.
    fn logged(log: &str) -> String {
        logged_to(true, log)
    }

    fn logged_to(is_journal: bool, log: &str) -> String {
        let buffer = Buffer::default();
        let writer = buffer.clone();
        let config = config(log, &Overrides::default());
        let subscriber = subscriber(&config, None, is_journal, move || writer.clone()).unwrap();
        tracing::subscriber::with_default(subscriber, || {
            tracing::info!(db = "app.db", "snapshot sent");
            tracing::debug!("not shown by default");
        });
        let bytes = buffer.0.lock().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn lines_are_logged_as_text_or_json() {
        assert_eq!(logged(""), " INFO litefs: snapshot sent db=\"app.db\"\n");
        let json: serde_json::Value = serde_json::from_str(&logged("format: json")).unwrap();
        assert_eq!(json["fields"]["db"], "app.db");
        assert!(json.get("timestamp").is_none());
        let stamped = logged("format: json, timestamp: true");
        let json: serde_json::Value = serde_json::from_str(&stamped).unwrap();
        assert!(json["timestamp"].as_str().unwrap().ends_with('Z'));
        assert_eq!(logged("debug: true").lines().count(), 2);
    }

    #[test]
    fn module_paths_show_only_when_debugging() {
        assert!(logged("debug: true").starts_with(" INFO litefs_cmd::logging::tests: snapshot"));
        assert!(logged("format: json").contains(r#""target":"litefs_cmd::logging::tests""#));
    }

    #[test]
    fn lines_have_a_time_unless_the_journal_adds_it_or_the_file_says_otherwise() {
        for (is_journal, log, has_time) in [
            (false, "", true),
            (true, "", false),
            (false, "timestamp: false", false),
            (true, "timestamp: true", true),
        ] {
            let line = logged_to(is_journal, log);
            assert_eq!(line.contains("Z  INFO litefs: "), has_time, "{line}");
        }
    }

    #[test]
    fn the_journal_is_known_by_device_and_inode() {
        assert!(is_stream("8:1234", 8, 1234));
        for other in ["", "8:123", "9:1234", "1234:8"] {
            assert!(!is_stream(other, 8, 1234), "{other}");
        }
    }

    #[test]
    fn a_bad_rust_log_is_an_error() {
        let config = config("", &Overrides::default());
        assert!(subscriber(&config, Some("litefs=loud"), false, io::stderr).is_err());
    }
}
