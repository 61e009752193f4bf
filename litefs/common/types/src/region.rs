//! Regions, and the round trips between them.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// Each row has the milliseconds to the regions of the rows below it.
///
/// They are medians of the 30 days up to 2026-07-02 between Azure's regions in or near these
/// cities. Source: "Azure network round-trip latency statistics" (`azure-network-latency`) in
/// `MicrosoftDocs/azure-docs`.
#[rustfmt::skip]
const ROUND_TRIPS: [(&str, &[u16]); 16] = [
    ("ams", &[14, 16, 14, 30, 86, 92, 102, 121, 152, 189, 168, 140, 172, 235, 268]),
    ("lhr", &[10, 17, 31, 80, 81, 98, 113, 144, 182, 163, 137, 168, 228, 262]),
    ("cdg", &[12, 39, 90, 90, 106, 113, 146, 190, 158, 137, 162, 228, 258]),
    ("fra", &[28, 95, 99, 111, 125, 153, 198, 165, 142, 168, 235, 266]),
    ("arn", &[100, 107, 118, 132, 160, 202, 188, 162, 190, 251, 283]),
    ("iad", &[21, 22, 38, 74, 120, 220, 204, 236, 172, 201]),
    ("yyz", &[19, 54, 64, 132, 230, 202, 224, 156, 201]),
    ("ord", &[38, 52, 140, 234, 220, 206, 144, 188]),
    ("dfw", &[39, 140, 242, 244, 200, 128, 164]),
    ("sjc", &[173, 275, 225, 173, 109, 146]),
    ("gru", &[322, 306, 338, 264, 298]),
    ("jnb", &[136, 180, 248, 272]),
    ("bom", &[60, 126, 152]),
    ("sin", &[73, 96]),
    ("nrt", &[104]),
    ("syd", &[]),
];

/// The round trip between two hosts of one region. It is chosen, not measured.
const WITHIN_A_REGION: Duration = Duration::from_millis(1);

/// A city with data centres, named by the code of its airport: `"sin".parse()`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Region(usize);

impl Region {
    /// Returns all regions.
    pub fn all() -> impl Iterator<Item = Region> {
        (0..ROUND_TRIPS.len()).map(Region)
    }

    /// Returns the usual round trip to another region.
    pub fn round_trip(self, other: Region) -> Duration {
        match self.0.abs_diff(other.0) {
            0 => WITHIN_A_REGION,
            apart => Duration::from_millis(ROUND_TRIPS[self.0.min(other.0)].1[apart - 1].into()),
        }
    }
}

impl FromStr for Region {
    type Err = String;

    fn from_str(name: &str) -> Result<Region, String> {
        let names = ROUND_TRIPS.map(|(name, _)| name);
        let index = names.iter().position(|known| *known == name);
        let unknown = || format!("unknown region {name:?}; choose from {}", names.join(", "));
        index.map(Region).ok_or_else(unknown)
    }
}

impl fmt::Display for Region {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(ROUND_TRIPS[self.0].0)
    }
}

impl fmt::Debug for Region {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_pair_of_regions_has_one_round_trip() {
        for (index, (name, row)) in ROUND_TRIPS.iter().enumerate() {
            assert_eq!(index + 1 + row.len(), ROUND_TRIPS.len(), "{name}");
        }
        let [iad, sin] = ["iad", "sin"].map(|name| name.parse::<Region>().unwrap());
        assert_eq!(iad.round_trip(sin), Duration::from_millis(236));
        assert_eq!(sin.round_trip(iad), Duration::from_millis(236));
        assert!("moon".parse::<Region>().is_err());
    }
}
