//! Limits on on-demand certificate orders, for names not listed in the configuration. Anyone can point such a name at
//! this node and request it. No I/O.

use certificate::names::is_public;

/// Maximum number of on-demand orders per hour. Let's Encrypt allows 100 per hour and account.
const ORDERS_PER_HOUR_MAX: u32 = 30;
/// Maximum number of on-demand certificates.
const NAMES_MAX: usize = 1_000;
/// Maximum number of new on-demand certificates per week and domain. Let's Encrypt issues 50, which the domain's listed
/// names and other servers need too.
pub(super) const DOMAIN_NAMES_PER_WEEK_MAX: usize = 20;
const HOUR_S: u64 = 3600;
const WEEK_S: u64 = 7 * 24 * HOUR_S;

/// A counter of orders for names not listed in the configuration.
#[derive(Debug, Default)]
pub(super) struct OnDemandLimit {
    hour: u64,
    orders: u32,
}

impl OnDemandLimit {
    /// Counts an order for `name`. `others` are the other unlisted names, each with the time of its first
    /// certificate: `now_s` while it is being ordered, and 0 after a failure.
    ///
    /// # Errors
    ///
    /// Returns why the order is not allowed, and how the operator can fix that.
    pub(super) fn admit(
        &mut self,
        name: &str,
        others: &[(&str, u64)],
        now_s: u64,
    ) -> Result<(), String> {
        if !is_public(name) {
            return Err(format!(
                "{name:?} is not a public name, so no certificate is ordered on demand; if it is yours, list it \
                 with --host or in the site's `hosts`"
            ));
        }
        if others.len() >= NAMES_MAX {
            return Err(format!(
                "reached the limit of {NAMES_MAX} on-demand certificates, so no more are ordered; list \
                 the site's names with --host or in its `hosts`"
            ));
        }
        let domain = || name.rsplit('.').take(2);
        let recent = others.iter().filter(|(other, issued_s)| {
            issued_s + WEEK_S > now_s && other.rsplit('.').take(2).eq(domain())
        });
        if recent.count() >= DOMAIN_NAMES_PER_WEEK_MAX {
            return Err(format!(
                "reached the limit of {DOMAIN_NAMES_PER_WEEK_MAX} on-demand certificates a week for this domain; list \
                 the site's names with --host or in its `hosts`"
            ));
        }
        if now_s / HOUR_S != self.hour {
            *self = Self {
                hour: now_s / HOUR_S,
                orders: 0,
            };
        }
        if self.orders >= ORDERS_PER_HOUR_MAX {
            return Err(format!(
                "reached the limit of {ORDERS_PER_HOUR_MAX} on-demand certificate orders an hour; list the \
                 site's names with --host or in its `hosts`"
            ));
        }
        self.orders += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn on_demand_orders_are_limited() {
        let mut limit = OnDemandLimit::default();
        for n in 0..ORDERS_PER_HOUR_MAX {
            let name = format!("{n}.example.com");
            limit.admit(&name, &[], 7_200).unwrap();
        }
        let refused = limit.admit("www.example.com", &[], 10_799).unwrap_err();
        assert!(refused.contains("an hour"), "{refused}");
        limit.admit("www.example.com", &[], 10_800).unwrap();
        for (name, count, reason) in [
            ("www.example.com", NAMES_MAX, "no more"),
            ("localhost", 0, "not a public name"),
            ("a.b.internal", 0, "not a public name"),
        ] {
            let refused = limit
                .admit(name, &vec![("a.example.org", 0); count], 10_800)
                .unwrap_err();
            assert!(refused.contains(reason), "{refused}");
        }
    }

    #[test]
    fn on_demand_orders_use_only_part_of_a_domains_weekly_limit() {
        let mut limit = OnDemandLimit::default();
        let others = [("a.b.example.com", WEEK_S); DOMAIN_NAMES_PER_WEEK_MAX];
        let refused = limit.admit("c.example.com", &others, 2 * WEEK_S - 1);
        assert!(refused.unwrap_err().contains("a week"));
        limit.admit("c.example.org", &others, WEEK_S).unwrap();
        limit.admit("c.example.com", &others, 2 * WEEK_S).unwrap();
    }
}
