//! What `GET /info` answers: LiteFS's fields, and whether the node is ready.

use litefs_ltx::Pos;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// A node as it describes itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeInfo {
    /// The cluster's id, once one is known.
    #[serde(rename = "clusterID", skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// Whether the node is the primary.
    pub is_primary: bool,
    /// Whether the node may be the primary.
    pub candidate: bool,
    /// The mount point.
    pub path: String,
    /// The primary, once one is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub primary: Option<PrimaryInfo>,
    /// Whether databases can be used; LiteFS does not say, and counts as ready.
    #[serde(default = "yes")]
    pub ready: bool,
    /// Whether programs are to get the library of `write-forwarding: sqlite-preload`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub preloads: bool,
    /// The directory below which the node keeps that library.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preload_parent: Option<std::path::PathBuf>,
    /// Whether an entry `litefs link` at the top of `exec` has yet to succeed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_links: bool,
}

/// The primary, as another node knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PrimaryInfo {
    /// Its host name.
    pub hostname: String,
}

const fn yes() -> bool {
    true
}

/// Returns a position as imports and `GET /debug/vars` show it.
pub fn pos_json(pos: &Pos) -> Value {
    json!({
        "txid": pos.txid.to_string(),
        "checksum": pos.post_apply_checksum.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_named_as_in_litefs() {
        let info = NodeInfo {
            cluster_id: Some("LFSC0123456789ABCDEF".to_owned()),
            is_primary: true,
            candidate: true,
            path: "/litefs".to_owned(),
            primary: Some(PrimaryInfo {
                hostname: "a".to_owned(),
            }),
            ready: false,
            preloads: false,
            preload_parent: None,
            lacks_links: false,
        };
        let json = serde_json::to_string(&info).unwrap();
        let want = concat!(
            r#"{"clusterID":"LFSC0123456789ABCDEF","isPrimary":true,"candidate":true,"#,
            r#""path":"/litefs","primary":{"hostname":"a"},"ready":false}"#
        );
        assert_eq!(json, want);
        assert_eq!(serde_json::from_str::<NodeInfo>(&json).unwrap(), info);
    }

    #[test]
    fn a_litefs_node_counts_as_ready() {
        let info: NodeInfo = serde_json::from_str(r#"{"isPrimary":false,"more":1}"#).unwrap();
        assert!(info.ready && !info.is_primary && info.primary.is_none());
    }
}
