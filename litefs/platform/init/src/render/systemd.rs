//! Writes a script that installs the project on a machine, with a drop-in for the package's unit.

use super::{Context, Deployment, INSTALLED_SCRIPT, ROLLOUT_PATIENCE, SCRIPT, SECRET};
use crate::changes::Output;
use crate::plan::{Commands, Reasons};
use crate::quote::{self, shell};
use crate::read::installed::{DROP_IN, INSTALL};

pub(super) fn deployment(cx: &Context<'_>, reasons: &mut Reasons) -> Deployment {
    let app = cx.app;
    reasons.warn(format!(
        "Each machine needs the litefs package, and this directory with {SECRET}. The machines \
         must reach each other by the names in `regions`, on port 20202. Put the program's own \
         variables into /etc/litefs.env."
    ));
    let variable = |(name, value): &(String, String)| {
        format!(
            "Environment={}\n",
            quote::systemd(&format!("{name}={value}"))
        )
    };
    let environment: String = app.env.iter().map(variable).collect();
    let template = include_str!("../../templates/litefs.conf");
    let drop_in = quote::fill(template, &[("environment", &environment)]);
    let link = |(to, link): &(String, String)| format!("link {} {}\n", shell(to), shell(link));
    let mut steps: String = app.databases.links.iter().map(link).collect();
    if cx.script().is_some() {
        steps += &format!("put 644 {SCRIPT} {INSTALLED_SCRIPT}\n");
    }
    let values = [
        ("steps", &*steps),
        ("machines", &quote::shell_line(&app.regions).to_lowercase()),
        ("config", &shell(cx.config_path())),
        ("secret", SECRET),
        ("drop_in", DROP_IN),
        ("health", &cx.health_command(ROLLOUT_PATIENCE)),
    ];
    let install = quote::fill(include_str!("../../templates/install.sh"), &values);
    let files = vec![
        Output::new(
            DROP_IN,
            drop_in,
            "the program's variables, for litefs.service",
        ),
        Output::new(
            INSTALL,
            install,
            "installs these files, and starts the node",
        ),
    ];
    // systemd-run(1) gives the command the variables that the unit has.
    let setting =
        |(name, value): &(String, String)| format!("-E {} ", shell(&format!("{name}={value}")));
    let admin = format!(
        "sudo systemd-run --pty --same-dir -p EnvironmentFile=-/etc/litefs.env {}{}",
        String::from_iter(app.env.iter().map(setting)),
        cx.admin_command()
    );
    let commands = Commands {
        deploy: format!("sudo sh {INSTALL}    # on each machine in turn; stop if it fails"),
        rollback: format!("sudo sh {INSTALL}    # with the former code, in the same order"),
        doctor: "sudo litefs doctor".to_owned(),
        admin,
        add_region: format!("sudo LITEFS_HOST=NEW sh {INSTALL}    # on the new machine"),
    };
    (files, commands)
}
