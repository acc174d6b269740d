//! The records of the registry, and their bytes in the log.

use halfmoon_wire::registry::Deployment;
use halfmoon_wire::transition::Transition;
use halfmoon_wire::{FunctionName, SeqNum};
use serde::{Deserialize, Serialize, de};

use crate::manifest::{Deploy, ManifestError, Version};
use crate::names::DEFAULT_NAMESPACE;
use crate::{Claim, DeployError, Owner};

/// The text of [`Record::Walls`].
const WALLS: &[u8] = br#"{"walls":true}"#;

/// What a record of the registry says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record {
    /// A binary is deployed.
    Deploy(Deploy),
    /// A function is removed.
    Undeploy(FunctionName),
    /// The table with this full name is removed.
    DropTable(String),
    /// The owner of an external table is known.
    Claim(Claim),
    /// [Reaches](crate::walls) count from here on.
    Walls,
    /// A table is logged in another way, or its switch has gone on.
    Transition(Transition),
}

/// The JSON of the records that have no type of their own. Each is known by its fields.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Text {
    Undeploy {
        undeploy: String,
    },
    DropTable {
        drop_table: String,
    },
    /// The id of the cluster is in hexadecimal digits.
    Claim {
        claim_table: String,
        store: String,
        cluster: String,
        era: u32,
    },
}

impl Record {
    /// Parses the record at `seq`. Also returns the binaries that it names as unused.
    pub fn parse(seq: SeqNum, payload: &[u8]) -> Result<(Self, Vec<Version>), DeployError> {
        if Transition::is_transition(payload) {
            return Ok((Self::Transition(Transition::parse(payload)?), Vec::new()));
        }

        let Deployment { unused, text } = Deployment::parse(payload)?;
        let record = match serde_json::from_slice(text) {
            Ok(Text::Undeploy { undeploy }) => {
                Self::Undeploy(FunctionName::parse(&undeploy, DEFAULT_NAMESPACE)?)
            }
            Ok(Text::DropTable { drop_table }) => Self::DropTable(drop_table),
            Ok(Text::Claim { claim_table: table, store, cluster, era }) => {
                let cluster = u128::from_str_radix(&cluster, 16)
                    .map_err(|error| ManifestError::Json(de::Error::custom(error)))?;
                Self::Claim(Claim { table, store, owner: Owner { cluster, era }, since: seq })
            }
            _ if payload == WALLS => Self::Walls,
            _ => Self::Deploy(Deploy::parse(text)?),
        };
        Ok((record, unused.into_iter().map(Version).collect()))
    }

    /// The payload of this record, which names these binaries as unused. Walls and transitions name none.
    pub fn encode(&self, unused: &[Version]) -> Result<Vec<u8>, ManifestError> {
        let text = match self {
            Self::Deploy(deploy) => deploy.to_bytes()?,
            Self::Undeploy(function) => {
                serde_json::to_vec(&Text::Undeploy { undeploy: function.to_string() })?
            }
            Self::DropTable(table) => {
                serde_json::to_vec(&Text::DropTable { drop_table: table.clone() })?
            }
            Self::Claim(Claim { table, store, owner: Owner { cluster, era }, .. }) => {
                let (claim_table, cluster) = (table.clone(), format!("{cluster:032x}"));
                serde_json::to_vec(&Text::Claim {
                    claim_table,
                    store: store.clone(),
                    cluster,
                    era: *era,
                })?
            }
            Self::Walls => return Ok(WALLS.to_vec()),
            Self::Transition(change) => return Ok(change.encode()),
        };
        let unused = unused.iter().map(|version| version.0).collect();
        Ok(Deployment { unused, text: &text }.encode())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_keep_the_texts_that_earlier_releases_have_written() {
        let (owner, since) = (Owner { cluster: 0xab, era: 2 }, SeqNum(7));
        let claim = Claim { table: "shop/t".to_owned(), store: "db".to_owned(), owner, since };
        let cluster = format!("{:0>32}", "ab");
        let claimed =
            format!(r#"{{"claim_table":"shop/t","store":"db","cluster":"{cluster}","era":2}}"#);

        for (record, text) in [
            (Record::Undeploy(FunctionName::new("shop", "f").unwrap()), r#"{"undeploy":"shop.f"}"#),
            (Record::DropTable("shop/t".to_owned()), r#"{"drop_table":"shop/t"}"#),
            (Record::Claim(claim), &claimed),
        ] {
            let payload = Deployment { unused: vec![[1; 32]], text: text.as_bytes() }.encode();
            let unused = vec![Version([1; 32])];
            assert_eq!(record.encode(&unused).unwrap(), payload);
            assert_eq!(Record::parse(since, &payload).unwrap(), (record, unused));
        }
        assert_eq!(Record::parse(since, br#"{"walls":true}"#).unwrap().0, Record::Walls);
    }
}
