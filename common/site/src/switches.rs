//! Switches: temporary states of a site that the control plane stores beside its settings.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::network::Network;

use super::{
    Site,
    field_error::{FieldError, bounded},
    keys::SHOWN,
};

/// The switches of a site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Switches {
    /// Maintenance mode; null if it is off.
    pub maintenance: Option<Maintenance>,
    /// When development mode ends, in Unix milliseconds; null if it is off.
    pub develop_until_ms: Option<u64>,
}

impl Switches {
    /// Checks whether all switches are off.
    pub fn is_off(&self) -> bool {
        *self == Self::default()
    }
}

/// Maintenance mode: edges respond with 503 and `Retry-After`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Maintenance {
    /// Networks whose clients are served as usual.
    #[serde(default)]
    #[schemars(extend("key" = SHOWN))]
    pub except: Vec<Network>,
}

impl Maintenance {
    pub(super) fn check(&self) -> Result<(), FieldError> {
        bounded("maintenance.except", &self.except)
    }
}

impl Site {
    /// Returns the switches of a site as edges get it.
    pub fn switches(&self) -> Switches {
        Switches {
            maintenance: self.maintenance.clone(),
            develop_until_ms: self.develop_until_ms,
        }
    }

    /// Replaces the switches.
    pub fn set_switches(&mut self, switches: Switches) {
        self.maintenance = switches.maintenance;
        self.develop_until_ms = switches.develop_until_ms;
    }
}
