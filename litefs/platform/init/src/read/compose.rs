//! Reads the service of a Compose file that builds the project. The file itself is never changed.

use yaml_serde::{Mapping, Value};

use super::dockerfile::Stage;
use super::{mounts, words};
use crate::Error;

/// A service. Its strings are as Compose reads them: `$` begins a variable.
#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) path: String,
    pub(crate) name: String,
    pub(crate) keys: Value,
    /// The whole file. Only the program's service has it.
    pub(crate) file: Value,
    /// The other services with the same image that take no requests.
    pub(crate) siblings: Vec<Service>,
    /// The names of the remaining services.
    pub(crate) others: Vec<String>,
}

impl Service {
    /// Returns the service that is built from the top of the project, and takes requests. With
    /// `image`, it is the one that runs a published build of that.
    pub(crate) fn parse(
        path: &str,
        text: &str,
        image: Option<&Stage>,
    ) -> Result<Option<Self>, Error> {
        let syntax = |error| Error::syntax(path, error);
        let mut file: Value = yaml_serde::from_str(text).map_err(syntax)?;
        file.apply_merge().map_err(syntax)?;
        let services = file["services"].as_mapping().into_iter().flatten();
        let mut services = Vec::from_iter(services.map(|(name, keys)| Self {
            path: path.to_owned(),
            name: scalar(name).unwrap_or_default(),
            keys: keys.clone(),
            file: Value::Null,
            siblings: Vec::new(),
            others: Vec::new(),
        }));
        let is_alone = services.len() == 1;
        let is_own = |it: &Service| image.map_or(it.is_project(), |image| it.runs(image, is_alone));
        let built = services.iter().enumerate().filter(|it| is_own(it.1));
        let best = built.min_by_key(|(_, it)| (it.is_optional(), !it.listens(), it.has_start()));
        let Some(mut web) = best.map(|it| it.0).map(|index| services.remove(index)) else {
            return Ok(None);
        };
        for other in services {
            let (theirs, own) = (&other.keys["image"], &web.keys["image"]);
            let has_same_image = match other.is_project() {
                true => (other.dockerfile(), other.stage()) == (web.dockerfile(), web.stage()),
                false => !own.is_null() && theirs == own,
            };
            match has_same_image && !other.listens() && !other.is_optional() {
                true => web.siblings.push(other),
                false => web.others.push(other.name),
            }
        }
        Ok(Some(Self { file, ..web }))
    }

    /// Returns whether the service has the base, a volume or a port of an image. A reverse proxy has
    /// the usual ports too.
    fn runs(&self, image: &Stage, is_alone: bool) -> bool {
        let name = |image: &str| {
            image
                .rsplit('/')
                .next()?
                .split([':', '@'])
                .next()
                .map(str::to_owned)
        };
        let own = scalar(&self.keys["image"]).and_then(|it| name(&it));
        let mut ports = self.ports();
        ports.retain(|it| is_alone || ![80, 443].contains(it));
        let has_volume =
            (mounts::of(&self.keys).iter()).any(|it| image.volumes.contains(&it.target));
        self.keys["build"].is_null()
            && (own == name(&image.base)
                || is_alone && has_volume
                || ports.iter().any(|it| image.ports.contains(it)))
    }

    /// Returns whether it builds the project and mounts all of it, as in development.
    pub(crate) fn has_project(&self) -> bool {
        self.is_project()
            && (mounts::of(&self.keys).iter()).any(|it| [".", "./"].contains(&it.source.as_str()))
    }

    pub(crate) fn is_project(&self) -> bool {
        let build = &self.keys["build"];
        let context = build.as_str().or(build["context"].as_str());
        !build.is_null() && matches!(context, None | Some("." | "./"))
    }

    /// A plain `up` starts no service that has a profile.
    fn is_optional(&self) -> bool {
        !self.keys["profiles"].is_null()
    }

    fn listens(&self) -> bool {
        !self.keys["ports"].is_null() || !self.keys["expose"].is_null()
    }

    pub(crate) fn has_start(&self) -> bool {
        !self.keys["command"].is_null() || !self.keys["entrypoint"].is_null()
    }

    /// Returns whether this service starts only once another has ended.
    pub(crate) fn follows(&self, other: &Service) -> bool {
        self.keys["depends_on"][&other.name]["condition"] == "service_completed_successfully"
    }

    pub(crate) fn stage(&self) -> Option<String> {
        text(&self.keys["build"]["target"])
    }

    pub(crate) fn dockerfile(&self) -> Option<String> {
        let path = scalar(&self.keys["build"]["dockerfile"])?;
        Some(path).filter(|it| it.trim_start_matches("./") != "Dockerfile")
    }

    /// Returns the key `environment` as a mapping, whichever form it has.
    pub(crate) fn environment(&self) -> Mapping {
        let given = &self.keys["environment"];
        let entry = |line: String| match line.split_once('=') {
            Some((name, value)) => (name.into(), value.into()),
            None => (line.into(), Value::Null),
        };
        let lines = given.as_sequence().into_iter().flatten().filter_map(scalar);
        let listed = lines.map(entry).collect();
        given.as_mapping().cloned().unwrap_or(listed)
    }

    pub(crate) fn env(&self) -> Vec<(String, String)> {
        let entry = |(name, value)| Some((scalar(&name)?, text(&value)?));
        self.environment().into_iter().filter_map(entry).collect()
    }

    /// Returns the container's side of each published port.
    pub(crate) fn ports(&self) -> Vec<u16> {
        let all = self.keys["ports"].as_sequence().into_iter().flatten();
        Vec::from_iter(all.filter_map(|it| words::port(&text(it).or_else(|| text(&it["target"]))?)))
    }

    /// Returns the address of the host to which the first published port is confined.
    pub(crate) fn host_address(&self) -> Option<String> {
        let first = &self.keys["ports"][0];
        let of_short_form = || text(first)?.rsplitn(3, ':').nth(2).map(str::to_owned);
        let address = text(&first["host_ip"]).or_else(of_short_form)?;
        match address.trim_matches(['[', ']']).parse().ok()? {
            std::net::IpAddr::V4(address) => Some(address.to_string()),
            std::net::IpAddr::V6(address) => Some(format!("[{address}]")),
        }
    }

    /// Returns the command of `healthcheck`, as one line.
    pub(crate) fn health_check(&self) -> Option<String> {
        match &self.keys["healthcheck"]["test"] {
            Value::Sequence(list) => Some(Vec::from_iter(list.iter().filter_map(text)).join(" ")),
            line => text(line),
        }
    }

    /// Returns the words of `command` or `entrypoint`.
    pub(crate) fn words(&self, key: &str) -> Option<Vec<String>> {
        match &self.keys[key] {
            Value::Sequence(list) => list.iter().map(text).collect(),
            line => shlex::split(&text(line)?),
        }
    }
}

pub(crate) fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

/// Returns a value that takes nothing from Compose's own environment.
pub(crate) fn plain(value: &Value) -> Option<String> {
    let given = scalar(value).or(value.as_bool().map(|flag| flag.to_string()))?;
    (!given.replace("$$", "").contains('$')).then(|| given.replace("$$", "$"))
}

/// Returns a value as the container sees it, if no variable is set.
pub(super) fn text(value: &Value) -> Option<String> {
    let value = scalar(value)?;
    let parts: Vec<String> = value.split("$$").map(|it| words::expand(it, &[])).collect();
    Some(parts.join("$"))
}
