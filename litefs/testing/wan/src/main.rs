//! Offers a network of regions to a script, for as long as the standard input is open.

use std::error::Error;
use std::process::ExitCode;
use std::time::Duration;

use litefs_wan::{Link, Narrow, Network, Region};

const USAGE: &str = "\
usage: wan REGION...

Makes one host in each region, and prints a line for each: its address, and the path of its network
namespace for `nsenter --net=PATH`. Then it reads commands, and answers each with one line.
Hosts are numbered from 0. Times are in milliseconds.

  round-trip A B            prints the round trip of the link
  link A B [KEY=VALUE...]   sets both directions; a key that is left out is healthy again
                            keys: round-trip, jitter, loss (0 to 1), mbit, buffer (100)
  cut A B                   loses all packets from A to B
  isolate A                 loses all packets from and to A
  heal                      ends all cuts
  sent A B                  prints the bytes from A to B, with the headers of IP and TCP
  late                      prints the most that a packet was delivered after its time";

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() -> ExitCode {
    let names: Vec<String> = std::env::args().skip(1).collect();
    if names.first().is_none_or(|first| first.starts_with('-')) {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    }
    match serve(&names) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("wan: {error}");
            ExitCode::FAILURE
        }
    }
}

fn serve(names: &[String]) -> Result<()> {
    let regions = names.iter().map(|name| Ok(name.parse()?));
    let regions: Vec<Region> = regions.collect::<Result<_>>()?;
    if let Some(reason) = litefs_wan::cannot_run() {
        return Err(reason.into());
    }
    let network = Network::across(&regions, rand::random())?;
    for host in 0..regions.len() {
        println!(
            "{} {}",
            litefs_wan::address(host),
            network.host(host).path()
        );
    }
    for line in std::io::stdin().lines() {
        match obey(&network, &regions, &line?) {
            Ok(response) => println!("{response}"),
            Err(error) => println!("error: {error}"),
        }
    }
    Ok(())
}

fn obey(network: &Network, regions: &[Region], line: &str) -> Result<String> {
    let host = |word: &str| {
        let host = word.parse().ok().filter(|host| *host < regions.len());
        host.ok_or_else(|| format!("there is no host {word}"))
    };
    let ms = |time: Duration| (time.as_secs_f64() * 1e3).to_string();
    match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["round-trip", a, b] => return Ok(ms(2 * network.link(host(a)?, host(b)?).delay)),
        ["sent", a, b] => return Ok(network.sent_len(host(a)?, host(b)?).to_string()),
        ["late"] => return Ok(ms(network.most_late())),
        ["link", a, b, ref settings @ ..] => {
            let (a, b) = (host(a)?, host(b)?);
            let healthy = Link::between(regions[a], regions[b]);
            network.set_link(a, b, changed(healthy, settings)?);
        }
        ["cut", a, b] => network.cut(host(a)?, host(b)?),
        ["isolate", a] => network.isolate(host(a)?),
        ["heal"] => network.heal(),
        _ => return Err(format!("unknown command {line:?}; see wan --help").into()),
    }
    Ok("ok".into())
}

fn changed(mut link: Link, settings: &[&str]) -> Result<Link> {
    let (mut mbit, mut buffer) = (None, Duration::from_millis(100));
    for setting in settings {
        let bad = || format!("bad setting {setting:?}; see wan --help");
        let (key, value) = setting.split_once('=').ok_or_else(bad)?;
        let value = value.parse().ok().filter(|v| (0.0..=1e6).contains(v));
        let value: f64 = value.ok_or_else(bad)?;
        let time = Duration::from_secs_f64(value / 1e3);
        match key {
            "round-trip" => link.delay = time / 2,
            "jitter" => link.jitter = time,
            "loss" if value <= 1.0 => link.loss = value,
            "mbit" if value >= 0.001 => mbit = Some(value),
            "buffer" => buffer = time,
            _ => return Err(bad().into()),
        }
    }
    link.narrow = mbit.map(|mbit_per_second| Narrow {
        mbit_per_second,
        buffer,
    });
    Ok(link)
}
