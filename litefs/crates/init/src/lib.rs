//! `litefs init`: looks at a project, and writes the files that deploy it.

use std::path::PathBuf;

/// Look at a project, and write the files that deploy it
#[derive(clap::Args, Debug)]
pub struct Args {
    /// The project's directory
    #[arg(default_value = ".")]
    dir: PathBuf,
}

/// What this crate needs from litefs.
pub trait Product {
    /// Makes a secret for a cluster: one line of text.
    fn new_secret(&self) -> std::io::Result<String>;
    /// Decodes a text file in UTF-8 or UTF-16, and drops its byte order mark.
    fn decode(&self, bytes: &[u8]) -> Result<String, String>;
    /// Parses a litefs.yml as a node with the variables `env` would.
    fn check_config(&self, text: &str, env: &[(&str, &str)]) -> Result<(), String>;
    /// Returns the version of litefs.
    fn version(&self) -> &str;
}

/// Why `litefs init` stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The project's directory does not exist.
    #[error("{} is not a directory; name the project's directory", .0.display())]
    NoDirectory(PathBuf),
}

impl Error {
    /// Tells whether the user has to change the command, which is exit code 2.
    pub fn is_usage(&self) -> bool {
        true
    }
}

/// Runs the command, and returns its exit code.
pub fn run(args: &Args, _product: &dyn Product) -> Result<i32, Error> {
    Err(Error::NoDirectory(args.dir.clone()))
}

/// Runs the parsers of this crate on any bytes.
#[doc(hidden)]
pub fn fuzz(_bytes: &[u8]) {}
