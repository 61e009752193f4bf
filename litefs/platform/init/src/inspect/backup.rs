//! Chooses the backup of litefs.yml, and tells how to make its bucket.

use crate::args::Target;
use crate::plan::Reasons;
use crate::read::config::OwnConfig;
use crate::read::{Inputs, words};
use crate::{Error, Product, quote};

/// The reason of a plan without a backup.
pub(crate) const NONE: &str = "replicas are no backup. Rows that a wrong DELETE or a migration \
    destroys are lost for good, and with the disks all databases and uploads; see --backup";
/// Compose gives the nodes the variables of this file. Git and the image do not get it.
pub(crate) const ENV_FILE: &str = "litefs.env";

/// Returns values for the variables in a URL, which only the platform knows. A variable for the
/// whole URL gets none.
pub(crate) fn stand_ins(url: &str) -> impl Iterator<Item = (&str, &str)> {
    let is_end = |c: char| !c.is_ascii_alphanumeric() && c != '_';
    let (_, rest) = url.split_once("://").unwrap_or_default();
    let parts = rest.split('$').skip(1);
    parts.filter_map(move |part| Some((part.trim_start_matches('{').split(is_end).next()?, "x")))
}

/// Refuses a URL that no node would take, before anything shows or stores it. It may have a key.
pub(crate) fn check(url: &str, product: &dyn Product) -> Result<(), Error> {
    let env = Vec::from_iter(stand_ins(url).map(|(name, value)| (name.into(), value.into())));
    let example = words::expand(url, &env);
    match url == "none" || url.starts_with('$') && !url.contains([':', '@']) {
        true => Ok(()),
        false => (product.check_backup(&example))
            .map_err(|problem| Error::file("--backup", problem, "give another URL, or none")),
    }
}

/// Returns the section to write into litefs.yml. `kept_count` is the number of databases, if each
/// commit that a client has seen is on a majority of at least three machines.
pub(super) fn choose(
    inputs: &Inputs<'_>,
    name: &str,
    kept_count: Option<usize>,
    reasons: &mut Reasons,
) -> Option<String> {
    let url = inputs.flag("backup").map(|flag| flag.value);
    let url = url.filter(|url| url != "none");
    let edited = inputs.edited("litefs.yml");
    let edited = edited.and_then(|text| OwnConfig::parse("litefs.yml", &text).ok());
    let file = inputs.config.as_ref().or(edited.as_ref());
    let own = file.filter(|file| !file.has_key("backup", "type"));
    let own = own.and_then(|file| file.get("backup", "url"));
    if let Some(file) = file.filter(|_| url.is_some() && url != own)
        && (own.is_some() || inputs.config.is_none())
    {
        let path = &file.path;
        reasons.warn(format!(
            "--backup has no effect until you put it into {path}."
        ));
    }
    let Some(url) = url.filter(|_| own.is_none() || inputs.config.is_none()) else {
        let has_litestream = reasons
            .lines
            .iter()
            .any(|it| it.topic == "litestream" && it.value.is_some());
        match own {
            // The URL is not checked, so it may hold a key.
            Some(_) => reasons.say("backup", "as it is", "your litefs.yml has one"),
            None if has_litestream => reasons.say("backup", "Litestream", "see --backup"),
            None => reasons.say("backup", "none", NONE),
        }
        return None;
    };
    let count = kept_count.map(|count| u32::try_from(count).unwrap_or(u32::MAX));
    let seconds = count.map_or(1, |count| inputs.project.product.backup_seconds(count));
    let reason = match count {
        Some(_) => format!(
            "an upload every {seconds} s costs a busy site less than three small machines. Only \
             the loss of several disks at once loses those seconds"
        ),
        None => "an upload each second; `litefs cost` tells the price".to_owned(),
    };
    reasons.say("backup", &url, &reason);
    for step in steps(inputs.target, name, &url) {
        reasons.warn(step);
    }
    let url = quote::yaml(&url);
    // The backup is this app's own, so a cluster that has lost all disks may fill itself from it.
    Some(format!(
        "backup: {{url: {url}, restore: if-empty, interval: {seconds}s}}\n"
    ))
}

/// Returns what the store and its credentials need. docs/operate/backups.md has the reasons.
fn steps(target: Target, name: &str, url: &str) -> Vec<String> {
    let (scheme, rest) = url.split_once("://").unwrap_or(("s3", "BUCKET"));
    let bucket = rest.split(['/', '?']).next();
    let bucket = bucket.filter(|it| !it.contains('$')).unwrap_or("BUCKET");
    let variables: &[&str] = match scheme.to_lowercase().as_str() {
        "file" => {
            return vec!["All nodes must share the backup's directory, on another disk.".into()];
        }
        "gs" | "gcs" => &["GOOGLE_SERVICE_ACCOUNT_KEY"],
        "s3" if url.contains("region=") => &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
        "s3" => &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_REGION"],
        _ => &["AZURE_STORAGE_ACCOUNT_KEY"],
    };
    // The usual names stay free for the program's own bucket.
    let one = |flag, name| format!(" {flag}LITEFS_BACKUP_{name}=VALUE");
    let each = |flag| String::from_iter(variables.iter().map(|name| one(flag, name)));
    let place = match target {
        Target::Fly => format!("Fly's secrets: `fly secrets set --stage{}`", each("")),
        Target::Compose => format!(
            "{ENV_FILE}, which Git ignores, one on each line:{}",
            each("")
        ),
        Target::Kubernetes => format!(
            "the Secret {name}-env. If that is new: `kubectl create secret generic {name}-env{}`",
            each("--from-literal=")
        ),
        Target::Systemd => format!(
            "/etc/litefs.env, with mode 600, one on each line:{}",
            each("")
        ),
    };
    let mut store = "Create the backup's bucket: private, with conditional writes, and with no \
        rule that expires or archives objects. Let a rule remove abandoned multipart uploads."
        .to_owned();
    // Tigris's pages "Bucket Locations" and "tigris buckets set-locations".
    let is_tigris = url.contains(".tigris.dev") || url.contains(".storage.dev");
    let is_open = scheme == "s3" && !url.contains("endpoint=");
    if is_open {
        store += &format!(" On S3: `aws s3 mb s3://{bucket}`.");
    }
    if is_tigris || is_open && target == Target::Fly {
        store += &format!(
            " Tigris, as from `fly storage create`, makes a Global bucket by default, which can \
             lose recent uploads. Make it Single-region while it is empty: `tigris buckets \
             set-locations {bucket} --locations iad`."
        );
    }
    vec![store, format!("Put the backup's credentials into {place}")]
}
