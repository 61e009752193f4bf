//! Gives each region a `HOME` that is as empty as production's, but for the user's toolchains.

use std::path::Path;
use std::process::Command;
use std::{fs, io};

use litefs_rpc::behaviour::HOME_TOOLS;

pub(super) fn make(home: &Path) -> io::Result<()> {
    fs::create_dir_all(home)?;
    let real = std::env::home_dir().unwrap_or_default();
    for tool in HOME_TOOLS.split(' ').filter(|it| real.join(it).exists()) {
        let link = home.join(tool);
        // It fails for a link of an earlier run.
        let _ = fs::create_dir_all(link.parent().unwrap_or(home))
            .and_then(|()| std::os::unix::fs::symlink(real.join(tool), link));
    }
    Ok(())
}

pub(super) fn enter(command: &mut Command, home: &Path) {
    command.env("HOME", home);
    for kind in ["CACHE", "CONFIG", "DATA", "STATE"] {
        command.env_remove(format!("XDG_{kind}_HOME"));
    }
    // Java takes the home from the user's account.
    let options = std::env::var("JAVA_TOOL_OPTIONS").unwrap_or_default();
    command.env(
        "JAVA_TOOL_OPTIONS",
        format!("\"-Duser.home={}\" {options}", home.display()),
    );
}
