//! Presets: ordinary site keys for well-known applications, kept as TOML in `presets/`.

use std::str::FromStr;

use runtime::label;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::rules::{BypassRule, PathRule, QueryRule};

label! {
    /// Settings for a well-known application. The site's own keys take precedence.
    #[derive(Serialize, Deserialize, JsonSchema)]
    #[serde(rename_all = "lowercase")]
    #[schemars(inline)]
    pub enum Preset {
        /// Files from a web server or a bucket.
        Static = "static",
        /// WordPress, with or without WooCommerce.
        Wordpress = "wordpress",
        /// Next.js.
        Nextjs = "nextjs",
        /// A Debian or Ubuntu package repository.
        Apt = "apt",
        /// An application with a login, such as Gitea, Nextcloud, Jupyter or MediaWiki.
        App = "app",
    }
}

/// The keys that a preset stands for.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct PresetKeys {
    pub query: QueryRule,
    pub bypass: BypassRule,
    pub rule: Vec<PathRule>,
}

impl Preset {
    /// Returns the preset's keys as TOML.
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Static => include_str!("presets/static.toml"),
            Self::Wordpress => include_str!("presets/wordpress.toml"),
            Self::Nextjs => include_str!("presets/nextjs.toml"),
            Self::Apt => include_str!("presets/apt.toml"),
            Self::App => include_str!("presets/app.toml"),
        }
    }

    pub(crate) fn keys(self) -> PresetKeys {
        let site = settings::parse_toml(self.text())
            .ok()
            .and_then(|mut file| file.remove("site"));
        let keys = site.and_then(|site| site.try_into().ok());
        keys.expect("a test parses every preset")
    }
}

impl FromStr for Preset {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let named = |preset: &Self| preset.label().eq_ignore_ascii_case(name);
        let preset = Self::ALL.into_iter().find(named);
        preset.ok_or("expected static, wordpress, nextjs, apt or app")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Site;

    #[test]
    fn every_preset_is_valid_as_ordinary_keys() {
        for preset in Preset::ALL {
            let PresetKeys {
                query,
                bypass,
                rule,
            } = preset.keys();
            let site = Site {
                query,
                bypass,
                rule,
                ..Site::new("a", &["a.test"], &["http://origin.test"])
            };
            site.validated().unwrap();
            assert_eq!(preset.to_string().parse(), Ok(preset));
        }
    }
}
