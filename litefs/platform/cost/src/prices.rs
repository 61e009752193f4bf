//! The price file. `prices.yml` is the built-in one, and explains each key.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::Error;

/// The text of the built-in price file.
pub const BUILT_IN_PRICES: &str = include_str!("../prices.yml");

/// A valid price file. It has at least one machine, one zone and one store.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Prices {
    pub(crate) date: String,
    pub(crate) currency: String,
    pub(crate) platform: String,
    machines: Vec<Machine>,
    #[serde(default)]
    machine_factors: BTreeMap<String, Amount>,
    pub(crate) stopped_machine: Amount,
    pub(crate) volume_gb: Amount,
    pub(crate) zones: Vec<Zone>,
    stores: Vec<Store>,
}

/// A number from 0 to a billion.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(try_from = "f64")]
pub(crate) struct Amount(pub(crate) f64);

impl TryFrom<f64> for Amount {
    type Error = String;

    fn try_from(value: f64) -> Result<Amount, String> {
        match (0.0..=1e9).contains(&value) {
            true => Ok(Amount(value)),
            false => Err(format!("{value:?} is not a number from 0 to a billion")),
        }
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct Machine {
    pub(crate) name: String,
    cpus: u32,
    memory_mb: u32,
    pub(crate) month: Amount,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct Zone {
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) regions: Vec<String>,
    pub(crate) between_regions_gb: Amount,
    pub(crate) internet_gb: Amount,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct Store {
    pub(crate) name: String,
    pub(crate) stored_gb: Rate,
    pub(crate) thousand_writes: Rate,
    pub(crate) thousand_reads: Rate,
    pub(crate) downloaded_gb: Rate,
}

/// The price of a unit, and the units of a month that are free.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Rate {
    price: Amount,
    #[serde(default)]
    free: Amount,
}

impl Rate {
    pub(crate) fn of(&self, units: f64) -> f64 {
        (units - self.free.0).max(0.0) * self.price.0
    }
}

impl Prices {
    /// Parses a price file.
    ///
    /// # Errors
    /// `Prices`, with the key or the line.
    pub fn parse(text: &str) -> Result<Prices, Error> {
        let prices: Prices = yaml_serde::from_str(text).map_err(|error| {
            let error = error.to_string();
            // Without a key in front, the message would quote the whole file.
            Error::Prices(match error.starts_with("invalid type") {
                true => "the file has no keys".to_owned(),
                false => error,
            })
        })?;
        let shape = prices.date.replace(|c: char| c.is_ascii_digit(), "9");
        let problem = match () {
            () if shape != "9999-99-99" => "date: write it as 2026-12-21",
            () if prices.machines.is_empty() => "machines: the list is empty",
            () if prices.zones.is_empty() => "zones: the list is empty",
            () if prices.stores.is_empty() => "stores: the list is empty",
            () => return Ok(prices),
        };
        Err(Error::Prices(problem.to_owned()))
    }

    /// Finds a machine. Without a name it is the first.
    pub(crate) fn machine(&self, name: Option<&str>) -> Result<&Machine, Error> {
        find("machine", &self.machines, |it| &it.name, name)
    }

    /// Finds a store. Without a name it is the first.
    pub(crate) fn store(&self, name: Option<&str>) -> Result<&Store, Error> {
        find("store", &self.stores, |it| &it.name, name)
    }

    /// Returns the cheapest machine that is large enough, or else the dearest as an error.
    pub(crate) fn fitting(&self, cpu_count: u64, memory_len: u64) -> Result<&Machine, &Machine> {
        let mut sorted = Vec::from_iter(&self.machines);
        sorted.sort_by(|a, b| a.month.0.total_cmp(&b.month.0));
        let fits = |it: &&Machine| {
            u64::from(it.cpus) >= cpu_count && u64::from(it.memory_mb) << 20 >= memory_len
        };
        sorted
            .iter()
            .copied()
            .find(fits)
            .ok_or(sorted[sorted.len() - 1])
    }

    pub(crate) fn machine_factor(&self, region: &str) -> f64 {
        let mut factors = self.machine_factors.iter();
        let found = factors.find(|(name, _)| name.eq_ignore_ascii_case(region));
        found.map_or(1.0, |(_, factor)| factor.0)
    }

    pub(crate) fn listed_zone(&self, region: &str) -> Option<&Zone> {
        let has = |zone: &&Zone| {
            zone.regions
                .iter()
                .any(|it| it.eq_ignore_ascii_case(region))
        };
        self.zones.iter().find(has)
    }

    pub(crate) fn zone(&self, region: &str) -> &Zone {
        self.listed_zone(region).unwrap_or(&self.zones[0])
    }
}

fn find<'a, T>(
    kind: &'static str,
    all: &'a [T],
    name_of: fn(&T) -> &str,
    name: Option<&str>,
) -> Result<&'a T, Error> {
    let is_it = |it: &&T| name.is_none_or(|name| name_of(it).eq_ignore_ascii_case(name));
    all.iter().find(is_it).ok_or_else(|| Error::Unknown {
        kind,
        name: name.unwrap_or_default().to_owned(),
        known: Vec::from_iter(all.iter().map(name_of)).join(", "),
    })
}
