//! Reads Kamal's configuration (lib/kamal/configuration/docs in basecamp/kamal). It only reads.

use yaml_serde::Value;

use super::compose::scalar;
use crate::Error;

pub(crate) const PATH: &str = "config/deploy.yml";
/// Rails then runs its jobs inside each web server.
pub(crate) const JOBS_IN_PUMA: &str = "SOLID_QUEUE_IN_PUMA";
/// Stands for a piece of ERB, whose value only Ruby knows.
const COMPUTED: &str = "\u{e002}";

#[derive(Debug)]
pub(crate) struct Kamal(Value);

impl Kamal {
    /// Returns nothing for the file of another tool.
    pub(crate) fn parse(text: &str) -> Result<Option<Self>, Error> {
        let mut pieces = text.split("<%");
        let mut plain = pieces.next().unwrap_or_default().to_owned();
        for piece in pieces {
            let (code, rest) = piece.split_once("%>").unwrap_or((piece, ""));
            plain.extend([if code.starts_with('=') { COMPUTED } else { "" }, rest]);
        }
        if !plain.lines().any(|line| line.starts_with("service:")) {
            return Ok(None);
        }
        let syntax = |error| Error::syntax(PATH, error);
        let mut keys: Value = yaml_serde::from_str(&plain).map_err(syntax)?;
        keys.apply_merge().map_err(syntax)?;
        Ok(Some(Self(keys)))
    }

    /// The entries are those of `docker run --volume`.
    pub(crate) fn mounts(&self) -> Vec<super::mounts::Mount> {
        super::mounts::of(&self.0)
    }

    pub(crate) fn of_builder(&self, key: &str) -> Option<String> {
        known(&self.0["builder"][key])
    }

    fn clear(&self) -> impl Iterator<Item = (String, &Value)> {
        let env = &self.0["env"];
        let is_split = ["clear", "secret", "tags"]
            .iter()
            .any(|it| !env[it].is_null());
        let all = if is_split { &env["clear"] } else { env }.as_mapping();
        (all.into_iter().flatten()).filter_map(|(name, value)| Some((scalar(name)?, value)))
    }

    /// Returns the variables with a plain value. [`JOBS_IN_PUMA`] counts among the roles instead.
    pub(crate) fn env(&self) -> Vec<(String, String)> {
        let all = self.clear().filter(|it| it.0 != JOBS_IN_PUMA);
        Vec::from_iter(all.filter_map(|(name, value)| Some((name, known(value)?))))
    }

    /// Returns the names of the other variables.
    pub(crate) fn secrets(&self) -> Vec<String> {
        let listed = self.0["env"]["secret"].as_sequence().into_iter().flatten();
        // `NAME:ALIAS` takes the value of another secret.
        let listed = listed.filter_map(|it| Some(scalar(it)?.split(':').next()?.to_owned()));
        let computed = self.clear().filter(|it| known(it.1).is_none());
        listed.chain(computed.map(|it| it.0)).collect()
    }

    /// Returns the command of the role that takes requests, if it has its own.
    pub(crate) fn command(&self) -> Option<String> {
        known(&self.0["servers"][self.web_role()]["cmd"])
    }

    /// Returns the name and the command of each other role.
    pub(crate) fn roles(&self) -> Vec<(String, String)> {
        let all = self.0["servers"].as_mapping().into_iter().flatten();
        let all = all.filter_map(|(name, keys)| Some((scalar(name)?, known(&keys["cmd"])?)));
        let mut roles = Vec::from_iter(all.filter(|it| it.0 != self.web_role()));
        if roles.is_empty() && self.clear().any(|it| it.0 == JOBS_IN_PUMA) {
            // As a worker it runs once, and the web server can run on all nodes.
            roles.push(("jobs".to_owned(), "bin/jobs".to_owned()));
        }
        roles
    }

    fn web_role(&self) -> &str {
        self.0["primary_role"].as_str().unwrap_or("web")
    }
}

fn known(value: &Value) -> Option<String> {
    let text = scalar(value).or(value.as_bool().map(|flag| flag.to_string()));
    text.filter(|text| !text.contains(COMPUTED))
}
