//! An upgrade from `d4ab58aa`: its nodes and connectors serve beside the present ones, and what it has cached for the
//! wrong visitors is not served.

use anyhow::ensure;
use harness::{
    doubles::origin::{MockResponse, Origin},
    nodes::{
        cluster::{Cluster, Plan},
        process::{Binaries, Process, Release, eventually, free_port},
        tunnels::TUNNEL,
    },
};
use site::Site;
use toml::Value;

use super::{EDGES, Service, earlier_cluster, protect, upgrade_all};
use crate::{hit, http::applications::credentials::MEMBERS, sites::rules::apply_rules};

fn connector(programs: &Binaries, token: &str, urls: &str) -> Process {
    let arguments = ["connect", token, "--to", urls];
    Process::start("connector", &programs.edge_node, &arguments, &[]).unwrap()
}

/// Waits until every edge responds to a guest's request for `path` with `text`.
async fn all_respond(cluster: &Cluster, path: &str, text: &str) {
    for edge in &cluster.edges {
        eventually(&format!("{} responds with {text}", edge.id), async || {
            let found = edge.get(path).await?.text();
            ensure!(found == text, "{found}");
            Ok(())
        })
        .await
        .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn upgraded_edges_serve_beside_it_and_keep_only_public_objects() {
    let (service, origin) = Service::start().await;
    let sign_on = Origin::start().await.unwrap();
    sign_on.route_by("/sso/auth", |seen| {
        let user = seen.header("cookie").unwrap_or("guest");
        MockResponse::bytes(user.to_owned())
            .header("remote-user", user)
            .into()
    });
    let rules = format!(
        "rule = [{{ path = '/app/', ttl_override = '1h' }}, {{ path = '/sso/', ttl_override = '1h', origins = ['{0}'] }}]\n\
         access = [{{ action = 'check', paths = ['/app/'], service = '{0}/sso/auth', copy = ['Remote-User'], timeout = '1m' }}]",
        sign_on.url()
    );
    origin.route("/lasting", MockResponse::bytes("lasting").max_age(3600));
    let mut private = vec!["/sso/auth".to_owned()];
    // Several keys, so that each edge is likely to be a shield.
    for number in 0..4 {
        for (path, directives) in [
            ("/stale", "max-age=0, stale-while-revalidate=600"),
            ("/zero", "s-maxage=0, stale-while-revalidate=600"),
            ("/app/", "max-age=0, must-revalidate"),
        ] {
            private.push(format!("{path}{number}"));
            protect(
                &origin,
                &format!("{path}{number}"),
                MockResponse::bytes(MEMBERS[0].1).header("cache-control", directives),
            );
        }
    }
    let plan = Plan::new(EDGES, &origin.url()).site(|site| {
        site.shield = None;
        apply_rules(site, &rules);
    });
    let mut cluster = earlier_cluster(Release::V0_2Late, plan, |_| ()).await;
    for edge in &cluster.edges {
        for path in &private {
            hit(edge, path, &MEMBERS[..1]).await;
        }
        hit(edge, "/lasting", &[]).await;
    }
    let fetched = origin.received("/lasting").len();

    upgrade_all(&mut cluster, &service, async |edge| {
        for path in &private {
            let guest = edge.get(path).await.unwrap();
            assert_ne!(guest.text(), MEMBERS[0].1, "{path}");
            let member = edge.get_with(path, &MEMBERS[..1]).await.unwrap();
            assert_eq!(member.text(), MEMBERS[0].1);
        }
    })
    .await;
    all_respond(&cluster, "/lasting", "lasting").await;
    assert_eq!(origin.received("/lasting").len(), fetched);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn tokens_and_connectors_work_across_the_upgrade() {
    upgrade_a_tunnel(Release::V0_2Late).await;
}

pub(super) async fn upgrade_a_tunnel(release: Release) {
    let earlier = release.binaries();
    let present = Binaries::find().await.unwrap();
    let origin = Origin::start().await.unwrap();
    origin.route(
        "/own",
        MockResponse::bytes("own").header("cache-control", "no-store"),
    );
    origin.route("/lasting", MockResponse::bytes("lasting").max_age(3600));
    let plan =
        Plan::new(2, &origin.url()).site(|site| site.origins[0].tunnel = Some(TUNNEL.to_owned()));
    let mut cluster = earlier_cluster(release, plan, |_| ()).await;
    let token = cluster.create_tunnel().await.unwrap();
    let mut running = connector(&earlier, &token, &origin.url());
    all_respond(&cluster, "/own", "own").await;
    hit(&cluster.edges[0], "/lasting", &[]).await;

    let edge = &mut cluster.edges[0];
    edge.terminate().await.unwrap();
    edge.run_with(present);
    edge.start().await.unwrap();
    all_respond(&cluster, "/own", "own").await;
    running.kill9().await.unwrap();
    assert_eq!(
        cluster.edges[0].get("/lasting").await.unwrap().text(),
        "lasting"
    );
    let _running = connector(present, &token, &origin.url());
    all_respond(&cluster, "/own", "own").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: needs an older release in TESTS_RELEASES"]
async fn what_its_connector_fetched_from_the_wrong_loopback_address_is_not_served() {
    let private = Origin::start_at(([127, 0, 0, 2], free_port()).into(), None)
        .await
        .unwrap();
    let public = Origin::start_at(([127, 0, 0, 1], private.address().port()).into(), None)
        .await
        .unwrap();
    private.route("/", MockResponse::bytes("private").max_age(3600));
    public.route("/", MockResponse::bytes("public").max_age(3600));
    let mut other = Site::new("other", &["other.test"], &[&private.url()]);
    other.origins[0].tunnel = Some(TUNNEL.to_owned());
    let plan = Plan::standalone(&public.url())
        .site(|site| site.origins[0].tunnel = Some(TUNNEL.to_owned()));
    let mut cluster = earlier_cluster(Release::V0_2Late, plan, |cluster| {
        let mut config = cluster.edges[0].read_config().unwrap();
        config["site"]
            .as_array_mut()
            .unwrap()
            .push(Value::try_from(&other).unwrap());
        cluster.edges[0].write_config(&config).unwrap();
    })
    .await;
    let token = cluster.create_tunnel().await.unwrap();
    let urls = format!("{},{}", private.url(), public.url());
    let mut earlier = connector(&Release::V0_2Late.binaries(), &token, &urls);
    all_respond(&cluster, "/", "private").await;
    hit(&cluster.edges[0], "/", &[]).await;

    let present = Binaries::find().await.unwrap();
    earlier.kill9().await.unwrap();
    let edge = &mut cluster.edges[0];
    edge.terminate().await.unwrap();
    edge.run_with(present);
    edge.start().await.unwrap();
    let _connector = connector(present, &token, &urls);
    all_respond(&cluster, "/", "public").await;
}
