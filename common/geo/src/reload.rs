//! Reloads a geo database when its file is replaced. Publishers update their databases several times a week.

use std::time::Duration;

use runtime::{conditions::Condition, task::spawn_blocking};
use tokio::time::sleep;
use tracing::{info, warn};

use super::GeoError;

/// Interval between checks of the file.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Calls `renew` periodically on a blocking thread, until the future is dropped. `renew` switches to a newer database,
/// if there is one, and returns its description.
pub async fn reload_periodically(
    renew: impl Fn() -> Result<Option<String>, GeoError> + Clone + Send + Sync + 'static,
) {
    let mut last: Option<String> = None;
    let mut logged: Option<String> = None;
    loop {
        sleep(CHECK_INTERVAL).await;
        match spawn_blocking(renew.clone()).await {
            Ok(Ok(renewed)) => {
                Condition::Reload.end("the geo database");
                last = None;
                logged = None;
                if let Some(database) = renewed {
                    info!(database, "geo database reloaded");
                }
            }
            Ok(Err(error)) => {
                let error = Some(error.to_string());
                // Warn only when the error repeats: at the first check, the file may still have been incomplete.
                if error == last && error != logged {
                    Condition::Reload.set("the geo database", error.as_ref());
                    warn!(
                        error,
                        "the new geo database cannot be used; keeping the previous one"
                    );
                    logged.clone_from(&error);
                }
                last = error;
            }
            Err(_) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    };

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn errors_do_not_slow_down_polling() {
        let checks = Arc::new(AtomicU32::new(0));
        let counted = checks.clone();
        let following = reload_periodically(move || {
            counted.fetch_add(1, Ordering::Relaxed);
            Err(GeoError::Unusable {
                name: "geo.mmdb".into(),
                reason: "half".into(),
            })
        });
        assert!(timeout(CHECK_INTERVAL * 11 / 2, following).await.is_err());
        assert_eq!(checks.load(Ordering::Relaxed), 5);
    }
}
