//! The preview of a site change: what recent requests would get with the draft.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use site::Site;

/// Peer listener: `POST {PREVIEW}` with a [`SiteDraft`] returns an [`EdgePreview`], to control planes only. Earlier
/// versions return 405. Control plane: `POST {PREVIEW}` previews the sites of a configuration file.
pub const PREVIEW: &str = "/v1/preview";
/// Maximum size of a [`SiteDraft`]: a site of the largest size fits.
pub const DRAFT_BYTES_MAX: usize = 6 << 20;
/// Maximum number of URLs that all edges together try with a draft.
pub const TRIAL_URLS_MAX: usize = 20;
/// The reason for a site of which no URL was tried, although the change concerns its origin.
pub const NOTHING_TRIED: &str = "the origin's responses: no cached URL could be tried";
/// Maximum number of examples of an [`Effect`].
const EXAMPLES_MAX: usize = 4;
/// Maximum number of effects of one site, and of reasons why requests were not checked.
const EFFECTS_MAX: usize = 50;

/// A change of sites that has not been applied.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SiteDraft {
    /// The new and changed sites, as edges would get them.
    pub sites: Vec<Site>,
    /// The names of the deleted sites.
    pub deleted: Vec<String>,
    /// The number of URLs that the edge may request from origins. With 0, it contacts no server.
    pub trial_urls: usize,
}

/// An edge's response to a [`SiteDraft`], by the site that has served the requests.
pub type EdgePreview = BTreeMap<String, Preview>;

/// The effects of a change on the recent requests of one site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Preview {
    /// The estimated number of recent requests that were replayed.
    pub requests: u64,
    /// How many of them came from crawlers and scrapers.
    pub from_robots: u64,
    /// The number of URLs that were requested from origins.
    pub tried_urls: u64,
    /// The results that differ, the harmful ones first.
    pub effects: Vec<Effect>,
    /// The reasons why some requests were not checked.
    pub not_checked: Vec<String>,
}

/// One way in which requests would get another result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "PreviewEffect")]
pub struct Effect {
    /// The result, as a phrase to follow "would": `get 403 from access rule 2`.
    pub result: String,
    /// How much the result matters.
    pub severity: Severity,
    /// Whether a trial fetch has shown the result. `count` is then a number of URLs.
    pub is_from_trial: bool,
    /// The estimated number of requests; 0 if the result follows from the rules alone.
    pub count: u64,
    /// Some of the requests, each from another client.
    pub examples: Vec<Example>,
}

/// How much an [`Effect`] matters.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
#[schemars(inline)]
pub enum Severity {
    /// Visitors would fail, or get what is not meant for them.
    Harmful,
    /// Normal for a part of a site. A control plane reports it as harmful if it affects most requests.
    Notable,
    /// Probably the purpose of the change, such as a block on a scraper.
    Intended,
}

/// A request that would get another result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub struct Example {
    /// The name of the client program.
    pub client: String,
    /// The method.
    pub method: String,
    /// The URL, without the values of its parameters.
    pub url: String,
}

impl Preview {
    /// Adds an effect, or adds its count and examples to an equal one.
    pub fn add(&mut self, effect: Effect) {
        let is_same = |own: &&mut Effect| {
            own.result == effect.result
                && own.severity == effect.severity
                && own.is_from_trial == effect.is_from_trial
        };
        let Some(own) = self.effects.iter_mut().find(is_same) else {
            self.effects.push(effect);
            self.effects.sort_by_key(|effect| effect.severity);
            return self.effects.truncate(EFFECTS_MAX);
        };
        own.count = own.count.saturating_add(effect.count);
        for example in effect.examples {
            let is_new = own.examples.iter().all(|own| own.client != example.client);
            if is_new && own.examples.len() < EXAMPLES_MAX {
                own.examples.push(example);
            }
        }
    }

    /// Adds a reason why some requests were not checked, unless it is listed.
    pub fn skip(&mut self, reason: String) {
        if !self.not_checked.contains(&reason) && self.not_checked.len() < EFFECTS_MAX {
            self.not_checked.push(reason);
        }
    }

    /// Adds the preview of another edge.
    pub fn merge(&mut self, other: Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.from_robots = self.from_robots.saturating_add(other.from_robots);
        self.tried_urls = self.tried_urls.saturating_add(other.tried_urls);
        for effect in other.effects {
            self.add(effect);
        }
        for reason in other.not_checked {
            self.skip(reason);
        }
        if self.tried_urls > 0 {
            self.not_checked.retain(|reason| reason != NOTHING_TRIED);
        }
    }

    /// Describes each harmful effect in a sentence.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let harmful = self.effects.iter().filter(|effect| effect.is_harmful());
        harmful.map(|effect| self.describe(effect))
    }

    /// Describes one of the effects in a sentence.
    pub fn describe(&self, effect: &Effect) -> String {
        if effect.count == 0 {
            return format!("some visitors would {}", effect.result);
        }
        let (total, what) = if effect.is_from_trial {
            (self.tried_urls, "URLs that were tried")
        } else {
            (self.requests, "recent requests")
        };
        let examples = effect.examples.iter();
        let examples =
            examples.map(|one| format!("{} {} from {}", one.method, one.url, one.client));
        format!(
            "{} of {total} {what} would {}, such as {}",
            effect.count,
            effect.result,
            Vec::from_iter(examples).join(", ")
        )
    }
}

impl Effect {
    /// Checks whether visitors would fail, or get what is not meant for them.
    pub fn is_harmful(&self) -> bool {
        self.severity == Severity::Harmful
    }
}
