//! Finds the program's port, and a free one for the proxy.

use std::collections::BTreeSet;

use super::{Program, own_value};
use crate::plan::{Fact, Reasons};
use crate::read::{Inputs, words};

/// SSH, mail, DNS, TLS and litefs itself, and the usual stand-ins for SSH and mail.
const NOT_HTTP: [u16; 13] = [
    22, 25, 53, 110, 143, 443, 465, 587, 993, 1025, 1110, 2222, 20202,
];

/// The reason of a port that init has chosen freely.
pub(crate) const ANY_PORT: &str = "the command takes any from $PORT";

/// Where requests arrive.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Ports {
    pub(crate) program: u16,
    /// Nothing if the project's own litefs.yml has no proxy.
    pub(crate) proxy: Option<u16>,
}

impl Ports {
    pub(crate) fn public(self) -> u16 {
        self.proxy.unwrap_or(self.program)
    }
}

pub(super) fn find(
    inputs: &Inputs<'_>,
    program: Option<&Program>,
    reasons: &mut Reasons,
) -> Option<Ports> {
    let own = |key| words::port(&own_value(inputs, "proxy", key)?);
    if let (Some(program), Some(proxy), Some(own)) = (own("target"), own("addr"), &inputs.config) {
        reasons.say("port", program, &format!("proxy.target in {}", own.path));
        reasons.say("proxy", proxy, &format!("proxy.addr in {}", own.path));
        let proxy = Some(proxy);
        return Some(Ports { program, proxy });
    }
    let Some(fact) = port(inputs, program) else {
        let all = Vec::from_iter(declared(inputs).iter().map(|it| it.value.to_string()));
        let among = (!all.is_empty()).then(|| format!(". The project names {}", all.join(" and ")));
        let remedy = "say where the program serves HTTP, with --port PORT".to_owned();
        reasons.lack("port", remedy + &among.unwrap_or_default());
        return None;
    };
    let program = reasons.settle("port", fact);
    let mut taken = vec![program];
    taken.extend(inputs.dockerfile.iter().flat_map(|it| &it.stage.ports));
    taken.extend(
        inputs
            .variables()
            .iter()
            .flat_map(|it| it.value.parse::<u16>()),
    );
    let proxy = (8080..9000).find(|port| inputs.config.is_none() && !taken.contains(port));
    if let Some(proxy) = proxy {
        let reason = "clients connect here, and their writes go to the primary";
        reasons.say("proxy", proxy, reason);
        let reason = "the program's peer is its own machine's address, and not the visitor's";
        reasons.say("visitors", "in X-Forwarded-For", reason);
    }
    Some(Ports { program, proxy })
}

fn port(inputs: &Inputs<'_>, program: Option<&Program>) -> Option<Fact<u16>> {
    let of_fly = || {
        Some(Fact::moved(
            inputs.fly.as_ref()?.port()?,
            "internal_port in fly.toml",
        ))
    };
    let of_command = || {
        let mut line = program?.command.join(" ");
        if line.ends_with(" start") {
            line = inputs.framework.script("start").map_or(line, str::to_owned);
        }
        Some(Fact::new(port_of_command(&line)?, "the command"))
    };
    let of_variable = || {
        let port = inputs.variable("PORT")?;
        let reason = format!("PORT in {}", port.file);
        Some(Fact::new(port.value.parse().ok()?, reason))
    };
    let of_earlier = || {
        let port = words::port(inputs.earlier()["proxy"]["target"].as_str()?)?;
        Some(Fact::new(port, "an earlier run; see --port"))
    };
    let usual = format!(
        "assumed, as usual for {}; see --port",
        inputs.framework.name
    );
    let seen = &inputs.memory.seen;
    let any = program.filter(|it| it.names_port() || seen.command.is_some());
    let of_dev = seen.port.map(|it| Fact::new(it, crate::SEEN));
    // A server for development may have another port than the command of production.
    let tried = (seen.command.as_ref()).map(|it| words::of_shell_line(it, &[]));
    let is_same = tried.zip(program).is_none_or(|(a, b)| a == b.command);
    let assumed = (inputs.framework.port.map(|port| Fact::new(port, usual)))
        .or(of_dev.clone())
        .or(any.map(|_| Fact::new(8000, ANY_PORT)));
    let (mut declared, flag) = (declared(inputs), inputs.flag("port"));
    let has_several = declared.len() > 1;
    flag.and_then(|flag| Some(Fact::new(flag.value.parse().ok()?, flag.reason)))
        .or_else(of_fly)
        .or_else(of_command)
        .or_else(of_variable)
        .or(declared.pop().filter(|_| !has_several))
        .or(of_dev.clone().filter(|_| is_same))
        .or_else(of_earlier)
        .or(assumed.filter(|_| !has_several))
}

/// Returns the ports of the service, or else of the image, that may serve HTTP.
fn declared(inputs: &Inputs<'_>) -> Vec<Fact<u16>> {
    let of_service = inputs
        .service
        .iter()
        .map(|it| (it.ports(), format!("ports in {}", it.path)));
    let of_image = (inputs.dockerfile.iter())
        .map(|it| (it.stage.ports.clone(), format!("EXPOSE in {}", it.path)));
    let facts = |(ports, reason): (Vec<u16>, String)| {
        let ports = BTreeSet::from_iter(ports)
            .into_iter()
            .filter(|it| !NOT_HTTP.contains(it));
        Vec::from_iter(ports.map(|it| Fact::new(it, &reason)))
    };
    let mut lists = Vec::from_iter(of_service.chain(of_image).map(facts));
    // A running cluster keeps its port while the project still names it.
    let earlier = words::port(
        inputs.earlier()["proxy"]["target"]
            .as_str()
            .unwrap_or_default(),
    );
    let kept = lists
        .iter()
        .flatten()
        .find(|it| Some(it.value) == earlier)
        .cloned();
    lists.retain(|it| !it.is_empty());
    kept.map_or_else(
        || lists.into_iter().next().unwrap_or_default(),
        |it| vec![it],
    )
}

/// Finds `--port 3000`, `-p 3000`, `--bind=0.0.0.0:3000` and the like.
fn port_of_command(line: &str) -> Option<u16> {
    let words: Vec<&str> = line.split([' ', '=', '"', '\'']).collect();
    words.windows(2).find_map(|pair| {
        let (host, port) = pair[1].rsplit_once(':').unwrap_or(("none", pair[1]));
        let is_listening = ["", "0.0.0.0", "[::]"].contains(&host)
            || matches!(
                pair[0].trim_start_matches('-'),
                "p" | "port" | "PORT" | "b" | "bind"
            );
        port.parse().ok().filter(|_| is_listening)
    })
}
