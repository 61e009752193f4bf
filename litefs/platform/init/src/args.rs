//! The command line. Flags that describe the project are remembered: see `memory`.

use std::path::PathBuf;

const EXAMPLES: &str = "\
Examples:
  litefs init
  litefs init --target fly --regions fra,ams,cdg --yes
  litefs init --port 3000 --database data/app.db --dry-run

Exit codes: 0 done, 1 not confirmed or failed, 2 a flag is wrong or missing, or your
edits conflict.";

/// Look at a project, and write the files that deploy it.
///
/// Shows a plan with a reason for each line, and asks once. A file of yours is copied to
/// .litefs/backup before it changes. A later run remembers the flags, and merges your edits.
#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The project's directory.
    #[arg(default_value = ".")]
    pub(crate) dir: PathBuf,
    /// Where the project runs. By default the project's files decide.
    #[arg(long)]
    target: Option<Target>,
    /// Write the files without asking.
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// Show the plan, and write nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Print the plan as JSON, and do not ask.
    #[arg(long)]
    pub(crate) json: bool,
    /// Leave a generated file as it is, because you have resolved its conflict. May be repeated.
    #[arg(long, value_name = "PATH")]
    pub(crate) keep: Vec<String>,
    /// Take init's files and edits out of the project. This moves no data.
    #[arg(long)]
    pub(crate) remove: bool,
    /// Name of the app on the platform.
    #[arg(long, value_parser = name)]
    name: Option<String>,
    /// Fly's regions, Compose's services, or the host names of systemd's machines.
    #[arg(long, value_name = "A,B,C", value_delimiter = ',', value_parser = host)]
    regions: Vec<String>,
    /// The durability. The default is gated, or quorum for a litefs.yml without a proxy.
    #[arg(long, value_parser = ["async", "gated", "quorum"])]
    durability: Option<String>,
    /// Where the backup goes, such as s3://BUCKET/app, or "none". It holds no credentials.
    #[arg(long, value_name = "URL", value_parser = line)]
    backup: Option<String>,
    /// Which of Fly's Machines end while they have no visitors. The default is regions, which keeps
    /// three running, if fly.toml has autostop.
    #[arg(long, value_parser = ["off", "regions", "all"])]
    sleep: Option<String>,

    /// Command line that starts the program.
    #[arg(long, value_name = "CMD", help_heading = "The program", value_parser = command)]
    command: Option<String>,
    /// Port on which the program serves HTTP.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    #[arg(help_heading = "The program")]
    port: Option<u16>,
    /// Directory of the image that holds the program's state, in place of the project's
    /// volumes. May be repeated; or "none".
    #[arg(long, value_name = "DIR", help_heading = "The program", value_parser = line)]
    volume: Vec<String>,
    /// Path or URL by which the program opens a database. It adds to the others. May be repeated;
    /// "none" drops the others.
    #[arg(long, value_name = "PATH", help_heading = "The program", value_parser = line)]
    database: Vec<String>,
    /// Variable from which the program takes the path of its first database.
    #[arg(long, value_name = "NAME", help_heading = "The program", value_parser = variable)]
    database_env: Option<String>,
    /// Further directory with uploads or databases. It adds to the others. May be repeated; "none"
    /// drops the others.
    #[arg(long, value_name = "DIR", help_heading = "The program", value_parser = line)]
    files: Vec<String>,
    /// Single file that the program writes, such as a key. May be repeated.
    #[arg(long, value_name = "PATH", help_heading = "The program", value_parser = line)]
    file: Vec<String>,
    /// Command line that migrates the database, or "none".
    #[arg(long, value_name = "CMD", help_heading = "The program", value_parser = command)]
    migrate: Option<String>,
    /// A program that runs beside it, on the primary. May be repeated; or "none".
    #[arg(long, value_name = "NAME: CMD", help_heading = "The program", value_parser = worker)]
    worker: Vec<String>,
    /// User that runs the program.
    #[arg(long, value_name = "USER[:GROUP]", help_heading = "The program", value_parser = line)]
    user: Option<String>,
    /// Nodes that run the program. With all, reads are local, and the copies share no memory.
    #[arg(long, value_parser = ["all", "primary"], help_heading = "The program")]
    runs_on: Option<String>,
    /// How the program writes on replicas. sqlite serves any program. sqlite-preload has faster
    /// queries, and serves all but static programs and Go without cgo.
    #[arg(long, value_parser = ["off", "sqlite", "sqlite-preload"], help_heading = "The program")]
    write_forwarding: Option<String>,

    /// The Dockerfile, relative to the project.
    #[arg(long, value_name = "PATH", help_heading = "Files and images", value_parser = line)]
    dockerfile: Option<String>,
    /// The Dockerfile's stage for production. By default the platform's file decides.
    #[arg(long, value_name = "NAME", help_heading = "Files and images", value_parser = line)]
    stage: Option<String>,
    /// A litefs.yml that the project already has, relative to the project.
    #[arg(long, value_name = "PATH", help_heading = "Files and images", value_parser = line)]
    config: Option<String>,
    /// Image that has /usr/local/bin/litefs. By default this executable is copied.
    #[arg(long, value_name = "REF", help_heading = "Files and images", value_parser = image)]
    image: Option<String>,
    /// Static litefs to copy in place of this executable.
    #[arg(long, value_name = "PATH", conflicts_with = "image", value_parser = absolute)]
    #[arg(help_heading = "Files and images")]
    binary: Option<String>,
    /// Name of the project's image in a registry that Kubernetes can reach.
    #[arg(long, value_name = "REF", help_heading = "Files and images", value_parser = image)]
    app_image: Option<String>,
}

/// A platform.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Fly,
    Compose,
    Kubernetes,
    Systemd,
}

impl Target {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Fly => "fly",
            Self::Compose => "compose",
            Self::Kubernetes => "kubernetes",
            Self::Systemd => "systemd",
        }
    }

    pub(crate) fn has_image(self) -> bool {
        self != Self::Systemd
    }
}

impl Args {
    /// Returns the flags that describe the project. A list has one item on each line.
    pub(crate) fn flags(&self) -> Vec<(&'static str, String)> {
        let list = |items: &[String]| (!items.is_empty()).then(|| items.join("\n"));
        let flags = [
            ("target", self.target.map(|target| target.name().to_owned())),
            ("name", self.name.clone()),
            ("regions", list(&self.regions)),
            ("durability", self.durability.clone()),
            ("backup", self.backup.clone()),
            ("sleep", self.sleep.clone()),
            ("command", self.command.clone()),
            ("port", self.port.map(|port| port.to_string())),
            ("volume", list(&self.volume)),
            ("database", list(&self.database)),
            ("database-env", self.database_env.clone()),
            ("files", list(&self.files)),
            ("file", list(&self.file)),
            ("migrate", self.migrate.clone()),
            ("worker", list(&self.worker)),
            ("user", self.user.clone()),
            ("runs-on", self.runs_on.clone()),
            ("write-forwarding", self.write_forwarding.clone()),
            ("dockerfile", self.dockerfile.clone()),
            ("stage", self.stage.clone()),
            ("config", self.config.clone()),
            ("image", self.image.clone()),
            ("binary", self.binary.clone()),
            ("app-image", self.app_image.clone()),
        ];
        let given = |(flag, value): (_, Option<_>)| Some((flag, value?));
        flags.into_iter().filter_map(given).collect()
    }
}

fn accept(text: &str, is_right: bool, remedy: &str) -> Result<String, String> {
    match is_right && !text.trim().is_empty() {
        true => Ok(text.to_owned()),
        false => Err(remedy.to_owned()),
    }
}

/// Tells whether `text` is a letter or digit, followed by more of them and by any of `others`.
fn is_word(text: &str, others: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || others.contains(c);
    text.starts_with(|c: char| c.is_ascii_alphanumeric()) && text.chars().all(is_allowed)
}

fn line(text: &str) -> Result<String, String> {
    accept(text, !text.contains(char::is_control), "write one line")
}

fn command(text: &str) -> Result<String, String> {
    let is_right = shlex::split(text).is_some_and(|words| !words.is_empty());
    accept(text, is_right, "name a program, and close every quote")
}

pub(crate) fn is_worker_name(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    (1..=40).contains(&text.len()) && text.chars().all(is_allowed)
}

/// Checks the value of `--worker`.
pub fn worker(text: &str) -> Result<String, String> {
    let (name, rest) = text.split_once(':').unwrap_or_default();
    let is_entry = is_worker_name(name) && command(rest).is_ok();
    let remedy = "write it as a line of a Procfile, such as 'jobs: bin/jobs'";
    accept(&line(text)?, is_entry || text == "none", remedy)
}

fn name(text: &str) -> Result<String, String> {
    let remedy = "use up to 40 lowercase letters, digits and dashes, and begin with a letter";
    accept(text, crate::quote::dns_label(text) == text, remedy)
}

fn host(text: &str) -> Result<String, String> {
    let remedy = "use letters, digits, dots and dashes";
    accept(text, is_word(text, ".-"), remedy)
}

fn variable(text: &str) -> Result<String, String> {
    let remedy = "name a variable, such as DATABASE_PATH";
    accept(text, is_word(text, "_"), remedy)
}

fn image(text: &str) -> Result<String, String> {
    let remedy = "name an image, such as registry.example.com/team/name:1";
    accept(text, is_word(text, "._-/:@"), remedy)
}

fn absolute(text: &str) -> Result<String, String> {
    let path = std::path::absolute(text).map_err(|error| error.to_string())?;
    Ok(path.to_string_lossy().into_owned())
}
