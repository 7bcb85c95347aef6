//! A generated site without a preset, and with at most one rule.

use toml::Table;

use crate::http::differential::random::Random;

/// The folder that has `static_files` with [`Settings::StaticFiles`].
pub(super) const FILES: &str = "/files/";

#[derive(Debug)]
pub(super) struct Site {
    pub(super) host: String,
    pub(super) settings: Settings,
    /// Keys that must not change who gets a response, in TOML.
    other_keys: [&'static str; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Settings {
    Default,
    NoHeuristic,
    /// `stale_if_error` with its default value.
    StaleIfError,
    /// `stale_if_error` and `stale_while_revalidate`.
    StalePeriods,
    /// The same in a rule, where they also apply to responses without a lifetime.
    StaleRule,
    StaticFiles,
    /// `heuristic = false` and `prefetch = false`.
    Strict,
}

impl Site {
    pub(super) fn generate(random: &mut Random, seed: u64, settings: &[Settings]) -> Self {
        let shields = ["shield = 'region'", "shield = 'cluster'", "shield = 'none'"];
        let options = [
            "early_hints = true",
            "range_miss = 'part'",
            "honour_client_reload = false",
        ];
        Self {
            host: format!("site-{seed}.guests.test"),
            settings: random.pick(settings),
            other_keys: [shields, options].map(|keys| {
                if random.chance(30) {
                    random.pick(&keys)
                } else {
                    ""
                }
            }),
        }
    }

    /// Returns the site's configuration. Its timeouts are long, so that a busy machine causes no outage.
    pub(super) fn config(&self, origin: &str) -> Table {
        let settings = match self.settings {
            Settings::Default => "",
            Settings::NoHeuristic => "heuristic = false",
            Settings::StaleIfError => "stale_if_error = '1d'",
            Settings::StalePeriods => "stale_if_error = '7d'\nstale_while_revalidate = '1d'",
            Settings::StaleRule => {
                "rule = [{ stale_if_error = '7d', stale_while_revalidate = '1d' }]"
            }
            Settings::StaticFiles => {
                &format!("rule = [{{ path = '{FILES}', static_files = true }}]")
            }
            Settings::Strict => "heuristic = false\nprefetch = false",
        };
        let host = &self.host;
        let other_keys = self.other_keys.join("\n");
        let text = format!(
            "name = '{host}'\nhosts = ['{host}']\norigins = [{origin}]\n\
             connect_timeout = '30s'\nfirst_byte_timeout = '60s'\n{settings}\n{other_keys}"
        );
        text.parse().unwrap()
    }

    pub(super) const fn has_heuristic(&self) -> bool {
        !matches!(self.settings, Settings::NoHeuristic | Settings::Strict)
    }

    pub(super) fn has_static_files(&self, target: &str) -> bool {
        self.settings == Settings::StaticFiles && target.starts_with(FILES)
    }
}
