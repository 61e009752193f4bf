//! Progress bars for work that takes over a second. They show only if stderr is a terminal.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};

/// Work that ends sooner shows nothing.
pub const QUIET: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(200);

const SPINNER: &str = "{spinner} {msg} {elapsed}";
const BAR: &str = "{msg} {wide_bar} {bytes} of {total_bytes}, {eta} left";

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the templates are valid")
}

fn hidden(message: &str, template: &str) -> ProgressBar {
    let bar = ProgressBar::hidden().with_style(style(template));
    (bar.with_message(message.to_owned())).with_finish(ProgressFinish::AndClear)
}

/// Returns a spinner that appears after [`QUIET`], and vanishes when it is dropped.
pub fn spinner(message: &str) -> ProgressBar {
    let bar = hidden(message, SPINNER);
    let weak = bar.downgrade();
    let reveal = move || {
        #[expect(clippy::disallowed_methods, reason = "a grace period")]
        std::thread::sleep(QUIET);
        if let Some(bar) = weak.upgrade().filter(|bar| !bar.is_finished()) {
            bar.set_draw_target(ProgressDrawTarget::stderr());
            bar.enable_steady_tick(TICK);
        }
    };
    // Without a thread, the work goes on unseen.
    let _ = std::thread::Builder::new().spawn(reveal);
    bar
}

/// Turns a spinner into a bar for so many bytes.
pub fn count_bytes(bar: &ProgressBar, len: u64) {
    bar.set_length(len);
    bar.reset_eta();
    bar.set_style(style(BAR));
}

/// Turns a bar back into a spinner.
pub fn spin(bar: &ProgressBar, message: &str) {
    bar.set_style(style(SPINNER));
    bar.set_message(message.to_owned());
}

/// Returns a bar for bytes that shows from its first change on.
pub fn bytes_at_once(message: &str) -> ProgressBar {
    let bar = hidden(message, BAR);
    bar.set_draw_target(ProgressDrawTarget::stderr());
    bar
}
