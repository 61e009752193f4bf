//! Reads the links and variables that an earlier run has written, with the user's edits.

use super::Inputs;

pub(crate) const DROP_IN: &str = ".litefs/litefs.conf";
pub(crate) const INSTALL: &str = ".litefs/install.sh";

/// The links and variables in the Dockerfile's block, or else in the files for systemd.
#[derive(Debug, Default)]
pub(crate) struct Installed {
    /// Each link's target in the mount, and its own path.
    pub(crate) links: Vec<(String, String)>,
    pub(crate) env: Vec<(String, String)>,
}

impl Installed {
    pub(crate) fn read(inputs: &Inputs<'_>) -> Self {
        let block = inputs.dockerfile.as_ref().and_then(|it| it.block.clone());
        let of_systemd = [INSTALL, DROP_IN].map(|path| inputs.project.text(path));
        Self::parse(&block.unwrap_or_else(|| of_systemd.into_iter().flatten().collect()))
    }

    pub(crate) fn parse(text: &str) -> Self {
        let mut all = Self::default();
        for line in text.lines() {
            let line = match line.strip_prefix("Environment=") {
                Some(pair) => format!("ENV {}", pair.replace("%%", "%")),
                None => line.to_owned(),
            };
            let words = shlex::split(&line).unwrap_or_default();
            match Vec::from_iter(words.iter().map(String::as_str))[..] {
                ["RUN", "ln", "-sf", "--", target, path] | ["link", target, path] => {
                    all.links.push((target.to_owned(), path.to_owned()));
                }
                ["ENV", pair] => {
                    let pair = pair.split_once('=');
                    (all.env).extend(pair.map(|(name, value)| (name.into(), value.into())));
                }
                _ => {}
            }
        }
        all
    }
}
