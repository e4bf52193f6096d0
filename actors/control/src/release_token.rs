//! The token with which a node calls other nodes for a release. It never leaves the nodes.

use data_encoding::HEXLOWER;
use ring::hmac;
use skein_cluster::identity::DataKey;
use skein_model::facts::{Facts, ReleaseStatus};
use skein_model::{AppId, NodeNumber};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReleaseToken {
    pub(crate) app: AppId,
    /// The app's latest release; 0 if it has none.
    pub(crate) number: u32,
    pub(crate) node: NodeNumber,
    pub(crate) is_operator: bool,
}

fn key(data_key: &DataKey) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &data_key.derive("skein calls of releases"))
}

impl ReleaseToken {
    pub(crate) fn sign(self, data_key: &DataKey) -> String {
        let payload = format!("{}_{}_{}_{}", self.app, self.number, self.node.0, self.is_operator);
        format!("skr_{payload}_{}", HEXLOWER.encode(hmac::sign(&key(data_key), payload.as_bytes()).as_ref()))
    }

    pub fn verify(data_key: &DataKey, text: &str) -> Option<Self> {
        let (payload, tag) = text.strip_prefix("skr_")?.rsplit_once('_')?;
        hmac::verify(&key(data_key), payload.as_bytes(), &HEXLOWER.decode(tag.as_bytes()).ok()?).ok()?;
        let [app, number, node, is_operator] = payload.split('_').collect::<Vec<_>>().try_into().ok()?;
        Some(Self {
            app: app.parse().ok()?,
            number: number.parse().ok()?,
            node: NodeNumber(node.parse().ok()?),
            is_operator: is_operator == "true",
        })
    }

    /// During a release only its driver may act, so a node that was replaced can't interfere. After it, each node may.
    pub(crate) fn is_valid(self, facts: &Facts) -> bool {
        facts.latest_release(self.app).map_or(self.number == 0, |latest| {
            latest.number == self.number && (latest.status.has_ended() || latest.driver == self.node)
        })
    }

    /// Whether the release still goes forward, for the end of a call that has taken long.
    pub(crate) fn is_running(self, facts: &Facts) -> bool {
        self.is_valid(facts)
            && facts.latest_release(self.app).is_some_and(|latest| latest.status == ReleaseStatus::Running)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_token_of_this_cluster_is_read() {
        let own = DataKey::from_bytes([1; 32]);
        let other = DataKey::from_bytes([2; 32]);
        let token =
            ReleaseToken { app: AppId(ulid::Ulid(5)), number: 2, node: NodeNumber(1), is_operator: false };
        let text = token.sign(&own);
        assert_eq!(ReleaseToken::verify(&own, &text), Some(token));
        assert_eq!(ReleaseToken::verify(&other, &text), None);
        assert_eq!(ReleaseToken::verify(&own, &text.replace("false", "true")), None);
        assert!(!token.is_valid(&Facts::default()));
    }
}
