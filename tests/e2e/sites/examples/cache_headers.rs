//! Runs the manual's sites against origins that send their applications' own cache headers: as a guest, as a member, and after
//! a deletion. The headers are those in each application's source.

use std::time::Duration;

use anyhow::{Result, ensure};
use harness::{
    doubles::origin::{MockResponse, Origin},
    nodes::cluster::{Cluster, Plan},
};

use super::recipes::{recipe_sites, with_origin};
use crate::{SECOND, sites::applications::documented_sites, started};

type Header = (&'static str, &'static str);

const BEARER: Header = ("authorization", "Bearer ann");
const SESSION: Header = ("cookie", "session=ann");

/// A URL whose response depends on the login.
struct PersonalUrl {
    /// A heading in `docs/reference/applications.md`, or the file of a recipe.
    site: &'static str,
    path: &'static str,
    login: Header,
    /// The status and the `Cache-Control` of a guest's response.
    guest: (u16, &'static str),
    /// The `Cache-Control` of a member's response.
    member: &'static str,
    vary: Option<&'static str>,
}

const PERSONAL_URLS: &[PersonalUrl] = &[
    PersonalUrl {
        site: "Discourse",
        path: "/latest.json",
        login: ("cookie", "_t=ann"),
        guest: (200, "no-cache, no-store"),
        member: "no-cache, no-store",
        vary: None,
    },
    PersonalUrl {
        site: "Ghost",
        path: "/a-post/",
        login: ("cookie", "ghost-members-ssr=ann"),
        guest: (200, "public, max-age=0"),
        member: "no-cache, private, no-store, must-revalidate",
        vary: None,
    },
    // With `caching.frontend.maxAge`.
    PersonalUrl {
        site: "Ghost",
        path: "/another-post/",
        login: ("cookie", "ghost-members-ssr=ann"),
        guest: (200, "public, max-age=600"),
        member: "no-cache, private, no-store, must-revalidate",
        vary: None,
    },
    // Grafana passes on the data source's header.
    PersonalUrl {
        site: "Grafana",
        path: "/grafana/api/datasources/proxy/uid/a/render",
        login: ("cookie", "grafana_session=ann"),
        guest: (401, "no-store"),
        member: "max-age=60",
        vary: None,
    },
    PersonalUrl {
        site: "Immich",
        path: "/api/assets/1/thumbnail",
        login: ("cookie", "immich_access_token=ann"),
        guest: (401, "none"),
        member: "private, max-age=86400, no-transform",
        vary: None,
    },
    PersonalUrl {
        site: "Lemmy",
        path: "/api/v3/site",
        login: BEARER,
        guest: (200, "public, max-age=60"),
        member: "private",
        vary: Some("Origin"),
    },
    PersonalUrl {
        site: "Lemmy",
        path: "/api/v3/post/list",
        login: ("cookie", "jwt=ann"),
        guest: (200, "public, max-age=60"),
        member: "private",
        vary: Some("Origin"),
    },
    // A private instance passes on the header of pict-rs.
    PersonalUrl {
        site: "Lemmy",
        path: "/pictrs/image/a.png",
        login: ("cookie", "jwt=ann"),
        guest: (401, "public, max-age=60"),
        member: "public, max-age=604800, immutable",
        vary: None,
    },
    PersonalUrl {
        site: "Mastodon",
        path: "/api/v1/statuses/1",
        login: BEARER,
        guest: (
            200,
            "max-age=15, public, stale-while-revalidate=30, stale-if-error=86400",
        ),
        member: "private, no-store",
        vary: Some("Authorization"),
    },
    PersonalUrl {
        site: "Nextcloud",
        path: "/core/js/oc.js",
        login: SESSION,
        guest: (200, "no-cache, no-store, must-revalidate"),
        member: "no-cache, no-store, must-revalidate",
        vary: None,
    },
    PersonalUrl {
        site: "PeerTube",
        path: "/static/web-videos/private/a.mp4",
        login: BEARER,
        guest: (403, "no-cache"),
        member: "public, max-age=0",
        vary: None,
    },
    // Forgejo's Git objects, also those of a private repository.
    PersonalUrl {
        site: "app.md",
        path: "/static/app.git/objects/pack/pack-ab12.pack",
        login: BEARER,
        guest: (401, "max-age=0, private, must-revalidate"),
        member: "public, max-age=31536000",
        vary: None,
    },
    // Jupyter gives ten years to any file whose URL has a version.
    PersonalUrl {
        site: "app.md",
        path: "/files/a.png?v=1",
        login: ("cookie", "username-git-example-com=ann"),
        guest: (302, "none"),
        member: "max-age=315360000",
        vary: None,
    },
    // Roundcube's thumbnail of an attachment. nginx resolves this path to `/index.php`.
    PersonalUrl {
        site: "app.md",
        path: "/skins/..%2Findex.php?_task=mail&_action=get&_uid=1&_part=2&_thumb=1",
        login: ("cookie", "roundcube_sessauth=ann"),
        guest: (200, "private, no-cache, no-store, must-revalidate"),
        member: "max-age=3600",
        vary: None,
    },
    // Varnish passes this request, so its backend needs no `Vary`.
    PersonalUrl {
        site: "varnish.md",
        path: "/api/me",
        login: BEARER,
        guest: (200, "public, max-age=60"),
        member: "public, max-age=60",
        vary: None,
    },
];

/// A public file that its author or a moderator can delete.
struct Upload {
    site: &'static str,
    path: &'static str,
    cache_control: &'static str,
    /// How long the manual lets an edge serve it after the deletion.
    delay: Duration,
}

const UPLOADS: &[Upload] = &[
    Upload {
        site: "Discourse",
        path: "/uploads/default/original/1X/a.png",
        cache_control: "max-age=31536000, public, immutable",
        delay: Duration::ZERO,
    },
    Upload {
        site: "Ghost",
        path: "/content/images/2026/01/a.png",
        cache_control: "public, max-age=31536000",
        delay: Duration::ZERO,
    },
    Upload {
        site: "Jellyfin",
        path: "/Items/1/Images/Primary?tag=a",
        cache_control: "public, max-age=31536000, immutable",
        delay: Duration::ZERO,
    },
    Upload {
        site: "Lemmy",
        path: "/pictrs/image/a.png",
        cache_control: "public, max-age=604800, immutable",
        delay: Duration::from_mins(1),
    },
    Upload {
        site: "Lemmy",
        path: "/api/v4/image/a.png",
        cache_control: "public, max-age=604800, immutable",
        delay: Duration::from_mins(1),
    },
    Upload {
        site: "Mastodon",
        path: "/system/media_attachments/files/1/original/a.png",
        cache_control: "public, max-age=2419200, immutable",
        delay: Duration::ZERO,
    },
    Upload {
        site: "PeerTube",
        path: "/lazy-static/previews/a.png",
        cache_control: "public, max-age=172800",
        delay: Duration::ZERO,
    },
    Upload {
        site: "PeerTube",
        path: "/static/web-videos/a.mp4",
        cache_control: "public, max-age=0",
        delay: Duration::ZERO,
    },
    Upload {
        site: "Vaultwarden",
        path: "/attachments/1/2?token=a",
        cache_control: "no-cache, no-store, max-age=0",
        delay: Duration::ZERO,
    },
    // DokuWiki's media files.
    Upload {
        site: "app.md",
        path: "/lib/exe/fetch.php?media=a.png",
        cache_control: "public, proxy-revalidate, no-transform, max-age=86400",
        delay: Duration::ZERO,
    },
    // With the recipe's `expires 30d`.
    Upload {
        site: "wordpress.md",
        path: "/wp-content/uploads/2026/01/a.png",
        cache_control: "max-age=2592000",
        delay: Duration::from_mins(1),
    },
];

#[tokio::test(flavor = "multi_thread")]
async fn guests_and_members_get_their_own_responses() {
    let mut failures = Vec::new();
    for url in PERSONAL_URLS {
        if let Err(error) = alternate_guest_and_member(url).await {
            failures.push(format!("{} {}: {error}", url.site, url.path));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_upload_is_no_longer_served() {
    let mut failures = Vec::new();
    for upload in UPLOADS {
        if let Err(error) = view_and_delete(upload).await {
            failures.push(format!("{} {}: {error}", upload.site, upload.path));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

async fn alternate_guest_and_member(url: &'static PersonalUrl) -> Result<()> {
    let site = RunningSite::start(url.site).await;
    site.origin.route_by(origin_path(url.path), |request| {
        let (name, value) = url.login;
        let mut response = if request.header(name) == Some(value) {
            MockResponse::bytes("member").header("cache-control", url.member)
        } else {
            let (status, cache_control) = url.guest;
            let response = MockResponse::bytes("guest").with_status(status);
            response.header("cache-control", cache_control)
        };
        if let Some(vary) = url.vary {
            response = response.header("vary", vary);
        }
        response.into()
    });
    // Each visitor follows the other, whose response may be in the cache.
    for (visitor, login) in [("member", Some(url.login)), ("guest", None)].repeat(3) {
        let (_, body) = site.get(url.path, login).await?;
        ensure!(body == visitor, "a {visitor} got {body:?}");
    }
    Ok(())
}

async fn view_and_delete(upload: &Upload) -> Result<()> {
    let site = RunningSite::start(upload.site).await;
    let file = MockResponse::bytes("upload")
        .header("content-type", "image/png")
        .header("last-modified", "Tue, 14 Nov 2023 22:13:20 GMT")
        .header("cache-control", upload.cache_control);
    let visitors = [None, Some(SESSION)];
    site.origin.route(origin_path(upload.path), file);
    for login in visitors.repeat(2) {
        let (status, _) = site.get(upload.path, login).await?;
        ensure!(status == 200, "{status} before the deletion");
    }

    let gone = MockResponse::status(404);
    site.origin.route(origin_path(upload.path), gone);
    if !upload.delay.is_zero() {
        site.cluster.advance_clock(upload.delay + SECOND).await?;
    }
    for login in visitors {
        let (status, _) = site.get(upload.path, login).await?;
        ensure!(status == 404, "{status} after the deletion");
    }
    Ok(())
}

/// Returns the path that the origin gets for a request target.
fn origin_path(target: &str) -> &str {
    let path = target.split('?').next().unwrap();
    path.trim_start_matches("/grafana")
}

/// A standalone edge with a site of the manual, whose origins are all one mock.
struct RunningSite {
    host: String,
    origin: Origin,
    cluster: Cluster,
}

impl RunningSite {
    async fn start(name: &str) -> Self {
        let origin = Origin::start().await.unwrap();
        origin.route("/healthz", MockResponse::status(200));
        let sites = match name.strip_suffix(".md") {
            Some(recipe) => recipe_sites(recipe, 1),
            None => documented_sites(name),
        };
        let site = with_origin(&sites[0], &origin);
        let host = site["hosts"][0].as_str().unwrap().to_owned();
        let mut plan = Plan::standalone(&origin.url()).clock(origin.clock());
        plan.edge_settings.insert("site".into(), vec![site].into());
        Self {
            host,
            origin,
            cluster: started(plan).await,
        }
    }

    /// Returns the status and the body.
    async fn get(&self, path: &str, login: Option<Header>) -> Result<(u16, String)> {
        let mut headers = vec![("host", self.host.as_str())];
        headers.extend(login);
        let response = self.cluster.edges[0].get_with(path, &headers).await?;
        Ok((response.status, response.text()))
    }
}
