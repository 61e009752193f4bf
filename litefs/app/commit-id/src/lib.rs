//! Names the commit from which a program is built.
//!
//! A build script would do too, but Cargo compiles its whole package again whenever it runs. With
//! a macro, only the crate that calls it depends on the commit: that is `main.rs`.

use std::path::{Path, PathBuf};
use std::process::Command;

use proc_macro::TokenStream;

/// Expands to an `Option<&'static str>`: the variable `LITEFS_COMMIT` of the build, or else the
/// commit that git has checked out.
#[proc_macro]
pub fn commit_id(_: TokenStream) -> TokenStream {
    // Cargo compiles a crate again when a file that it includes has changed.
    let includes: String = files_of_head()
        .map(|file| format!("const _: &[u8] = include_bytes!({file:?});"))
        .collect();
    let commit = git(&["rev-parse", "--short=7", "HEAD"]);
    let code = format!(
        r#"{{ {includes} option_env!("LITEFS_COMMIT").filter(|id| !id.is_empty()).or({commit:?}) }}"#
    );
    code.parse().expect("the code is an expression")
}

/// Returns the files of which one changes at each commit or checkout (gitrepository-layout(5)).
fn files_of_head() -> impl Iterator<Item = PathBuf> {
    let branch = git(&["symbolic-ref", "HEAD"]);
    let names = ["HEAD".to_owned(), "logs/HEAD".to_owned()];
    (names.into_iter().chain(branch))
        .filter_map(|name| Some(workspace().join(git(&["rev-parse", "--git-path", &name])?)))
        .filter(|file| file.is_file())
}

fn workspace() -> PathBuf {
    // Read at each use, because a compiled macro may be copied to another checkout.
    let package = std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default();
    Path::new(&package).join("..")
}

/// Asks the repository of this workspace. One that merely contains the workspace does not count.
fn git(args: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    git.current_dir(workspace()).arg("--git-dir=.git");
    let output = git.args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
