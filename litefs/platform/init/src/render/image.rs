//! Adds a block to the end of the Dockerfile, which installs and starts litefs.
//!
//! A second Dockerfile would be a copy that goes stale. The start is a `CMD`, so that
//! `docker run IMAGE sh` and Fly's other process groups still work.

use std::collections::BTreeSet;
use std::fs;

use serde_json::json;

use super::{BINARY, Context, INSTALLED_SCRIPT, SCRIPT};
use crate::changes::{Output, Share};
use crate::plan::Reasons;
use crate::read::dockerfile::{BEGIN, Dockerfile, END};
use crate::read::executable;
use crate::{Error, quote};

const INSTALLED: &str = "/usr/local/bin/litefs";
pub(super) const START: [&str; 4] = [INSTALLED, "mount", "-config", "/etc/litefs.yml"];

pub(super) fn files(
    cx: &Context<'_>,
    file: &Dockerfile,
    reasons: &mut Reasons,
) -> Result<Vec<Output>, Error> {
    let mut outputs = Vec::new();
    let source = match cx.inputs.flag("image") {
        Some(image) => format!("--from={} {INSTALLED}", reasons.settle("image", image)),
        None => {
            outputs.push(binary(cx, reasons)?);
            BINARY.to_owned()
        }
    };
    let config = cx.config_path();
    if quote::shell(config) != config {
        let remedy = "give it a path without spaces, quotes and `$`";
        return Err(Error::file(config, "a Dockerfile cannot name it", remedy));
    }
    let from = match file.has_later_stages {
        true => format!("FROM {}\n", file.stage.name),
        false => String::new(),
    };
    let mut wanted = format!(
        "{BEGIN}# Keep this block last. After a change above it, run `litefs init` again.\n\
         {from}COPY {source} {INSTALLED}\nCOPY {config} /etc/litefs.yml\n"
    );
    if !keeps_start(cx) {
        wanted += &start(cx);
    }
    if cx
        .inputs
        .config
        .as_ref()
        .is_none_or(|own| own.has("deploy"))
    {
        // A builder repeats a step whenever an earlier one has changed, wherever the code lies.
        wanted += &format!(
            "# Names the release. Code that is added after this step would not migrate.\n\
             ARG LITEFS_RELEASE\nRUN {}\n",
            json!([INSTALLED, "stamp"])
        );
    }
    wanted += END;
    let (before, after) = &file.around;
    if !after.trim().is_empty() {
        reasons.warn(format!(
            "Move the lines after litefs's block in {} above it.",
            file.path
        ));
    }
    if !cx.app.databases.links.is_empty() && !file.stage.volumes.is_empty() {
        reasons.warn("Build with BuildKit: other builders drop a link that is inside a VOLUME.");
    }
    let text = format!("{before}{wanted}{after}");
    let found = file.block.clone();
    let output = Output::new(&file.path, text, "a block at its end installs litefs");
    outputs.push(output.with_share(Share::Block { wanted, found }));
    Ok(outputs)
}

/// Tells whether the image's own start stays. A bare `litefs mount` gets the form of a list.
pub(super) fn keeps_start(cx: &Context<'_>) -> bool {
    let has_own = |file: &Dockerfile| file.has_litefs && file.command(None) != ["litefs", "mount"];
    cx.inputs.config.is_some() && cx.inputs.dockerfile.as_ref().is_some_and(has_own)
}

fn start(cx: &Context<'_>) -> String {
    let mut lines = Vec::new();
    if cx.script().is_some() {
        lines.push(format!("COPY {SCRIPT} {INSTALLED_SCRIPT}"));
    }
    let links = &cx.app.databases.links;
    let dirs = links.iter().filter_map(|(_, link)| link.rsplit_once('/'));
    let dirs: BTreeSet<&str> = dirs.map(|it| it.0).filter(|it| !it.is_empty()).collect();
    let mkdir = |dir: &&str| format!("RUN mkdir -p -- {}", quote::shell(dir));
    // The program's user comes first, so that it owns the directories wherever it may.
    if cx.app.program.as_ref().is_some_and(|it| it.user.is_some()) {
        lines.extend(dirs.iter().map(|dir| mkdir(dir) + " || true"));
    }
    lines.push("USER 0:0".to_owned());
    lines.extend(dirs.iter().map(mkdir));
    for (target, link) in links {
        let (target, link) = (quote::shell(target), quote::shell(link));
        lines.push(format!("RUN ln -sf -- {target} {link}"));
    }
    let variable = |(name, value): &(String, String)| format!("ENV {name}={}", quote::shell(value));
    lines.extend(cx.app.env.iter().map(variable));
    lines.push(format!("EXPOSE {}", cx.app.ports.public()));
    lines.push(format!(
        "STOPSIGNAL SIGTERM\nENTRYPOINT []\nCMD {}\n",
        json!(START)
    ));
    lines.join("\n")
}

fn binary(cx: &Context<'_>, reasons: &mut Reasons) -> Result<Output, Error> {
    let version = cx.inputs.project.product.version();
    let (path, reason) = match cx.inputs.flag("binary") {
        Some(flag) => (flag.value.into(), "the file of --binary".to_owned()),
        None => (
            std::env::current_exe().map_err(Error::io("read", "this executable"))?,
            format!("this executable, {version}; see --image"),
        ),
    };
    let remedy = "name a static litefs with --binary";
    let content = fs::read(&path).map_err(|it| Error::file(&path.to_string_lossy(), it, remedy))?;
    if let Some(flaw) = executable::flaw(&content) {
        reasons.warn(format!(
            "{} {flaw}, so it may not start in your image. docs/start/install.md has the \
             command for a static litefs. Name that with --binary, or an image with --image.",
            path.display()
        ));
    }
    Ok(Output::new(BINARY, content, &reason).with_share(Share::Executable))
}
