//! Certificate orders over months of virtual time, against a CA with rate limits. Control planes and standalone edges
//! share this code.

mod internet;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use certificate::{
    acme::{
        AccountKey, AcmeChallenges, AcmeSection, ChallengeKind, Client, DirectorySection,
        self_check,
    },
    orders::{Orders, Record, Storage},
};
use serde_json::json;
use tokio::{sync::watch, time::sleep};

use self::internet::{CA, DAY, HOUR, Internet, ORDERS, REFUSING_CA};

const MINUTE: u64 = 60;

/// A node that orders certificates, with its records in memory.
struct Node {
    internet: Internet,
    records: Mutex<BTreeMap<String, Record>>,
    wanted: watch::Sender<Arc<BTreeSet<String>>>,
}

impl Node {
    fn start(directories: &[&str]) -> (Arc<Self>, Orders) {
        let internet = Internet::new();
        let key = AccountKey::generate();
        key.thumbprint()
            .clone_into(&mut internet.state().thumbprint);
        let root = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&root, &internet.root).unwrap();
        let directories = directories.iter().map(|url| DirectorySection {
            ca_file: Some(root.path().to_owned()),
            ..DirectorySection::from(&*format!("{url}/directory"))
        });
        let acme = AcmeSection {
            contact: Vec::new(),
            directories: directories.collect(),
        };
        let clock = internet.clock.clone();
        let client = Client::new(
            acme.check().unwrap(),
            key,
            Arc::new(internet.clone()),
            clock.clone(),
        );
        let node = Arc::new(Self {
            internet,
            records: Mutex::default(),
            wanted: watch::Sender::default(),
        });
        let orders = Orders::new(client, node.clone(), node.clone(), clock);
        let running = orders.clone();
        let wanted = node.wanted.subscribe();
        tokio::spawn(async move { running.run(wanted).await });
        (node, orders)
    }

    /// Adds a name whose DNS moves after `delay_s`.
    fn add(&self, name: &str, delay_s: u64) {
        let at_s = self.internet.now_s() + delay_s;
        self.internet.state().moves.insert(name.to_owned(), at_s);
        self.wanted.send_modify(|names| {
            Arc::make_mut(names).insert(name.to_owned());
        });
    }

    fn issued(&self, name: &str) -> Vec<u64> {
        self.internet
            .state()
            .issued
            .get(name)
            .cloned()
            .unwrap_or_default()
    }

    fn requests(&self, endpoint: &str) -> Vec<u64> {
        self.internet
            .state()
            .requests
            .get(endpoint)
            .cloned()
            .unwrap_or_default()
    }
}

#[async_trait]
impl Storage for Node {
    async fn load(&self, name: &str) -> io::Result<Option<Record>> {
        Ok(self.records.lock().unwrap().get(name).cloned())
    }

    async fn save(&self, name: &str, record: &Record) -> io::Result<()> {
        self.records
            .lock()
            .unwrap()
            .insert(name.to_owned(), record.clone());
        Ok(())
    }
}

#[async_trait]
impl AcmeChallenges for Node {
    async fn is_reachable(&self, kind: ChallengeKind, name: &str) -> bool {
        let thumbprint = self.internet.state().thumbprint.clone();
        kind == ChallengeKind::Http && self_check(&self.internet, name, &thumbprint).await
    }

    async fn publish(&self, _: ChallengeKind, name: &str, token: String) -> Result<(), String> {
        self.internet.state().tokens.insert(name.to_owned(), token);
        Ok(())
    }

    async fn withdraw(&self, _: ChallengeKind, name: &str) {
        self.internet.state().tokens.remove(name);
    }
}

async fn pass(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

fn site(n: u64) -> String {
    format!("www.example-{n}.com")
}

#[tokio::test(start_paused = true)]
async fn three_hundred_sites_get_certificates_soon_after_a_dns_change_and_renew_on_time() {
    let (node, _) = Node::start(&[CA]);
    // A third move one by one, most at once, and three much later.
    for n in 0..300 {
        let delay_s = match n {
            0..100 => (n + 1) * 2 * MINUTE,
            100..297 => 4 * HOUR,
            _ => (n - 296) * 2 * DAY,
        };
        match n % 50 {
            0 => node.add(&site(n).replace("www", "old"), delay_s),
            _ => node.add(&site(n), delay_s),
        }
    }
    pass(120 * DAY).await;

    let now_s = node.internet.now_s();
    let state = node.internet.state();
    for (name, moved_s) in &state.moves {
        let issued = &state.issued[name];
        let delay_s = issued[0] - moved_s;
        assert!(
            delay_s <= 3 * MINUTE,
            "{name}: {delay_s} s after its DNS change"
        );
        let ends = issued.iter().skip(1).chain([&now_s]);
        for (from_s, until_s) in issued.iter().zip(ends) {
            assert!(until_s - from_s <= 60 * DAY + MINUTE, "{name}: {issued:?}");
        }
        assert_eq!(issued.len(), 2, "{name}");
    }
    assert_eq!(state.limited, []);
    assert_eq!(state.requests["account"].len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_wrong_self_check_delays_neither_first_orders_nor_renewals() {
    let (node, _) = Node::start(&[CA]);
    node.internet.state().is_split_horizon = true;
    (0..30).for_each(|n| node.add(&site(n), 0));
    pass(MINUTE).await;
    assert!((0..30).all(|n| node.issued(&site(n)).len() == 1));

    // Names that have not moved use up their own budget, not that of renewals.
    pass(60 * DAY - HOUR).await;
    (30..70).for_each(|n| node.add(&site(n), DAY));
    pass(HOUR + MINUTE).await;
    assert!((0..30).all(|n| node.issued(&site(n)).len() == 2));
    assert!(node.requests("new-order").len() <= 2 * 30 + 16 + 6);
}

#[tokio::test(start_paused = true)]
async fn at_the_rate_limit_retry_after_is_obeyed_and_renewals_go_first() {
    let (node, _) = Node::start(&[CA]);
    (0..5).for_each(|n| node.add(&site(n), 0));
    pass(60 * DAY - 15 * MINUTE).await;
    node.internet.state().order_limit = Some((ORDERS.0, 1, 10 * MINUTE));
    (0..10).for_each(|n| node.add(&format!("new.example-{n}.com"), 0));
    pass(15 * MINUTE + 5 * 10 * MINUTE).await;
    assert!((0..5).all(|n| node.issued(&site(n)).len() == 2));
    pass(2 * HOUR).await;
    let orders = node.requests("new-order");
    let state = node.internet.state();
    assert_eq!(state.issued.len(), 15);
    assert!(!state.limited.is_empty());
    for (at_s, retry_at_s) in &state.limited {
        // Concurrent orders arrive in the same second.
        let early = orders
            .iter()
            .find(|order_s| (at_s + 1..*retry_at_s).contains(*order_s));
        assert_eq!(early, None, "limited from {at_s} to {retry_at_s}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_failure_of_one_name_delays_no_other() {
    let (node, _) = Node::start(&[CA]);
    let paused = "Your account is temporarily prevented from requesting certificates";
    let full = "too many certificates already issued for example-accountants.com";
    for (name, refusal) in [
        ("malformed.example.com", ("malformed", "illegal character")),
        ("paused.example.com", ("rateLimited", paused)),
        ("www.example-accountants.com", ("rateLimited", full)),
    ] {
        node.internet
            .state()
            .refusals
            .insert(name.to_owned(), refusal);
        node.add(name, 0);
    }
    // Its challenge fails without a reason.
    node.add("elsewhere.example.com", DAY);
    pass(5).await;
    assert_eq!(node.requests("new-order").len(), 4);
    node.add(&site(0), 0);
    pass(5).await;
    assert_eq!(node.issued(&site(0)).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_operator_need_not_wait_for_the_backoff_or_the_budget() {
    let (node, orders) = Node::start(&[CA]);
    node.internet.state().is_split_horizon = true;
    (0..40).for_each(|n| node.add(&site(n), 5 * MINUTE));
    pass(5 * MINUTE).await;
    let name = (0..40)
        .map(site)
        .find(|name| node.issued(name).is_empty())
        .unwrap();
    let mut record = node.load(&name).await.unwrap().unwrap();
    record.request_renewal(node.internet.now_s());
    node.save(&name, &record).await.unwrap();
    orders.check_now(&name);
    pass(2).await;
    assert_eq!(node.issued(&name).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_next_ca_is_tried_when_the_account_is_refused() {
    let (node, _) = Node::start(&[REFUSING_CA, CA]);
    (0..12).for_each(|n| node.add(&site(n), 0));
    pass(30).await;
    assert_eq!(node.internet.state().issued.len(), 12);
}

#[tokio::test(start_paused = true)]
async fn renewal_information_without_retry_after_is_polled_every_six_hours() {
    let window = json!({"suggestedWindow": {"start": "2100-01-01T00:00:00Z", "end": "2100-01-02T00:00:00Z"}});
    for (status, body) in [(404, json!({})), (200, window)] {
        let (node, _) = Node::start(&[CA]);
        node.internet.state().renewal_info = Some((status, body));
        node.add(&site(0), 0);
        pass(DAY - HOUR).await;
        assert_eq!(node.requests("renewal-info").len(), 4, "{status}");
        let record = node.load(&site(0)).await.unwrap().unwrap();
        assert_eq!(record.window.is_some(), status == 200);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_download_does_not_cost_a_second_certificate() {
    for error in [(400, "badNonce"), (500, "serverInternal")] {
        let (node, _) = Node::start(&[CA]);
        node.internet.state().errors = [("certificate", vec![error; 3])].into();
        node.add(&site(0), 0);
        pass(HOUR).await;
        let record = node.load(&site(0)).await.unwrap().unwrap();
        assert!(record.certificate.is_some(), "{error:?}");
        assert_eq!(node.issued(&site(0)).len(), 1, "{error:?}");
    }
}

/// Only an order that names the old certificate is exempt from the rate limits of Let's Encrypt.
#[tokio::test(start_paused = true)]
async fn a_renewal_names_the_old_certificate_even_after_rejected_nonces() {
    let (node, orders) = Node::start(&[CA]);
    let name = site(0);
    node.internet.state().renewal_info = Some((404, json!({})));
    node.add(&name, 0);
    pass(MINUTE).await;
    node.internet.state().errors = [("new-order", vec![(400, "badNonce"); 3])].into();
    let mut record = node.load(&name).await.unwrap().unwrap();
    record.request_renewal(node.internet.now_s());
    node.save(&name, &record).await.unwrap();
    orders.check_now(&name);
    pass(MINUTE).await;
    assert_eq!(node.issued(&name).len(), 2);
    assert!(node.internet.state().orders[1]["replaces"].is_string());
}
