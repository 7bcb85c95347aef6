use std::{
    fs,
    os::unix::fs::symlink,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use http::{Request, Response};
use http_body_util::BodyExt as _;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use rustix::fs::{CWD, FileType, Mode, mknodat};
use tempfile::TempDir;

use super::*;

/// A folder `www` in a directory that has other files too.
struct Tree(TempDir);

impl Tree {
    fn new(files: &[(&str, &str)]) -> Self {
        let tree = Self(tempfile::tempdir().unwrap());
        fs::create_dir(tree.path("www")).unwrap();
        for (name, text) in files {
            let path = tree.path(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        tree
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    async fn get(&self, target: &str, headers: &[(&str, &str)]) -> Response<String> {
        let mut request = Request::get(target);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = responses::respond(self.path("www").into(), request.body(()).unwrap());
        let (head, body) = response.await.unwrap().into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        Response::from_parts(head, String::from_utf8(body.into()).unwrap())
    }

    fn set_modified(&self, name: &str, time: SystemTime) {
        let file = fs::File::open(self.path(name)).unwrap();
        file.set_modified(time).unwrap();
    }
}

#[tokio::test]
async fn paths_get_their_file_an_index_a_redirect_or_404() {
    let tree = Tree::new(&[
        ("www/index.html", "home"),
        ("www/docs/index.html", "docs"),
        ("www/films/été 1.m3u8", "playlist"),
        ("www/odd/index.html/a", "a"),
        ("www/a.woff", "font"),
        ("www/.well-known/security.txt", "contact"),
        ("www/.env", "secret"),
    ]);
    symlink("docs/index.html", tree.path("www/relative.html")).unwrap();
    symlink(tree.path("www/docs"), tree.path("www/absolute")).unwrap();
    symlink("loop", tree.path("www/loop")).unwrap();
    mknodat(CWD, tree.path("www/pipe"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    let html = "text/html; charset=utf-8";
    let playlist = "application/vnd.apple.mpegurl";
    for (target, body, media_type) in [
        ("/", "home", html),
        ("/docs/?page=2", "docs", html),
        ("/relative.html", "docs", html),
        ("/absolute/", "docs", html),
        ("/a.woff", "font", "font/woff"),
        ("/films/%C3%A9t%C3%A9%201.m3u8", "playlist", playlist),
        (
            "/.well-known/security.txt",
            "contact",
            "text/plain; charset=utf-8",
        ),
    ] {
        let response = tree.get(target, &[]).await;
        assert_eq!(response.body(), body, "{target}");
        assert_eq!(response.headers()["content-type"], media_type, "{target}");
        let lifetime = if media_type == playlist {
            "max-age=1"
        } else {
            "max-age=10"
        };
        assert_eq!(response.headers()["cache-control"], lifetime);
    }
    for (target, location) in [("/docs?a=b", "/docs/?a=b"), ("//docs", "/docs/")] {
        let response = tree.get(target, &[]).await;
        assert_eq!(response.status(), 308);
        assert_eq!(response.headers()["location"], location);
    }
    let long = format!("/{}", "a".repeat(5_000));
    let missing = "/films/ /odd/ /none /.env /index.html/ /index.html/a /loop /pipe /a%00 /%ff";
    for target in missing.split(' ').chain([&*long]) {
        assert_eq!(tree.get(target, &[]).await.status(), 404, "{target}");
    }
}

#[tokio::test]
async fn ranges_and_conditions_follow_rfc_9110() {
    let tree = Tree::new(&[("www/a", "0123456789"), ("www/empty", "")]);
    let first = tree.get("/a", &[]).await;
    let etag = first.headers()["etag"].to_str().unwrap();
    let date = first.headers()["last-modified"].to_str().unwrap();
    let range = ("range", "bytes=2-4");
    let whole = "0123456789";
    for (headers, status, body) in [
        (&[range][..], 206, "234"),
        (&[("range", "bytes=-2")], 206, "89"),
        (&[("range", "bytes=8-99")], 206, "89"),
        (&[("range", "bytes=10-")], 416, ""),
        (&[("range", "bytes=0-1,4-5")], 200, whole),
        (&[range, ("if-range", etag)], 206, "234"),
        (&[range, ("if-range", date)], 206, "234"),
        (&[range, ("if-range", "\"other\"")], 200, whole),
        (&[("if-none-match", etag)], 304, ""),
        (&[("if-modified-since", date)], 304, ""),
        (&[("if-match", "\"other\"")], 412, ""),
    ] {
        let response = tree.get("/a", headers).await;
        assert_eq!(response.status(), status, "{headers:?}");
        assert_eq!(response.body(), body, "{headers:?}");
    }
    assert_eq!(
        tree.get("/a", &[("range", "bytes=-99")]).await.body(),
        whole
    );
    let empty = tree.get("/empty", &[("range", "bytes=0-")]).await;
    assert_eq!(empty.status(), 200);
}

#[tokio::test]
async fn a_new_version_with_the_same_size_and_date_has_another_etag() {
    let tree = Tree::new(&[("1/a", "old"), ("2/a", "new")]);
    fs::remove_dir(tree.path("www")).unwrap();
    let mut etag = "\"none\"".to_owned();
    for (release, text) in [("1", "old"), ("2", "new")] {
        let before_1970 = SystemTime::UNIX_EPOCH - Duration::from_secs(1);
        tree.set_modified(&format!("{release}/a"), before_1970);
        symlink(release, tree.path("next")).unwrap();
        fs::rename(tree.path("next"), tree.path("www")).unwrap();
        let response = tree.get("/a", &[("if-none-match", &etag)]).await;
        assert_eq!(response.body(), text);
        etag = response.headers()["etag"].to_str().unwrap().to_owned();
    }
}

#[tokio::test]
async fn a_body_fails_if_its_file_is_overwritten_but_not_if_it_is_replaced() {
    let old = "a".repeat(1 << 20);
    for is_replaced in [true, false] {
        let tree = Tree::new(&[("www/a", &old), ("new", "new")]);
        tree.set_modified("www/a", SystemTime::UNIX_EPOCH);
        let request = Request::get("/a").body(()).unwrap();
        let response = responses::respond(tree.path("www").into(), request);
        let mut body = response.await.unwrap().into_body();
        let first = body.frame().await.unwrap().unwrap().into_data().unwrap();
        if is_replaced {
            fs::rename(tree.path("new"), tree.path("www/a")).unwrap();
        } else {
            fs::write(tree.path("www/a"), "b".repeat(old.len())).unwrap();
        }
        let rest = body.collect().await.ok();
        let whole = rest.map(|rest| [first, rest.to_bytes()].concat());
        assert!(whole.as_deref() == is_replaced.then_some(old.as_bytes()));
    }
}

/// Every file that must not be served says "secret". Links have random names, and lead to random files and directories.
#[tokio::test]
async fn no_spelling_or_link_reads_a_dotfile_or_a_file_outside_the_folder() {
    const FILES: [(&str, &str); 11] = [
        ("www/a", "public"),
        ("www/d/a", "public"),
        ("www/d/index.html", "public"),
        ("www/.well-known/a", "public"),
        ("www/.well-known/.a", "secret"),
        ("www/.a", "secret"),
        ("www/.d/a", "secret"),
        ("www-2/a", "secret"),
        ("www-2/index.html", "secret"),
        ("d/a", "secret"),
        ("a", "secret"),
    ];
    const LINKS: [&str; 5] = ["l", "m", "d/l", ".well-known/l", "index.html"];
    const TARGETS: &str =
        "a d .a .d .d/a .. ../a ../d ../.. ../.a ../www/d ../www-2 l m d/l /proc/self/cwd";
    const SEGMENTS: &str = "a a a d d l l l m m . .. .a .d .well-known www www-2 index.html %2e %2e%2e .%2E %252e%252e \
        %2ea %2Ed %61 %6c ..; ..%00 %c0%ae%c0%ae ..%5c ";
    const SEPARATORS: [&str; 7] = ["/", "/", "/", "//", "%2f", "%5c", "/./"];
    let targets = Vec::from_iter(TARGETS.split(' '));
    let segments = Vec::from_iter(SEGMENTS.split(' '));
    let mut served = 0;
    for seed in 0..40 {
        let random = &mut StdRng::seed_from_u64(seed);
        let tree = Tree::new(&FILES);
        for link in LINKS {
            let target = if random.random_bool(0.3) {
                tree.path(FILES.choose(random).unwrap().0)
            } else {
                targets.choose(random).unwrap().into()
            };
            symlink(target, tree.path("www").join(link)).unwrap();
        }
        let absolute = tree.path("a").display().to_string();
        for _ in 0..250 {
            let mut target = format!("/{}", segments.choose(random).unwrap());
            for _ in 0..random.random_range(0..3) {
                target += SEPARATORS.choose(random).unwrap();
                target += segments.choose(random).unwrap();
            }
            if random.random_bool(0.05) {
                target += &absolute;
            }
            let response = tree.get(&target, &[]).await;
            let is_public = response.body() == "public";
            let status = response.status().as_u16();
            assert!(
                is_public || [308, 404].contains(&status),
                "seed {seed}: {target}: {response:?}"
            );
            served += usize::from(is_public);
        }
    }
    assert!(served > 300, "only {served} requests got a file");
}

#[tokio::test]
async fn a_missing_folder_is_a_failure_and_not_a_404() {
    let tree = Tree::new(&[("file", "")]);
    for (name, fix) in [
        ("none", "create or mount it"),
        ("file", "name the directory"),
    ] {
        let error = connect(&tree.path(name)).await.err().unwrap();
        assert!(error.to_string().contains(fix), "{error}");
        let request = Request::get("/a").body(()).unwrap();
        let response = responses::respond(tree.path(name).into(), request);
        assert!(response.await.is_err());
    }
    let error = check_readable(Path::new("/home/nobody/none")).unwrap_err();
    assert!(error.to_string().contains("cannot see /home"), "{error}");
}

#[test]
fn a_folder_must_not_overlap_private_paths() {
    let tree = Tree::new(&[("data/key", "")]);
    symlink("www", tree.path("link")).unwrap();
    for (folder, private, is_accepted) in [
        ("www", "data", true),
        ("www", "www-data", true),
        ("www", "www/../data", true),
        ("www", "www", false),
        ("www", "www/new/data", false),
        ("www", "link/data", false),
        ("www", "new/../www/data", false),
        ("link", "www/data", false),
        ("data/certificates", "data", false),
        (".", "data/key", false),
        ("/etc", "data", false),
    ] {
        let checked = check_public(&tree.path(folder), &[("data", tree.path(private))]);
        assert_eq!(checked.is_ok(), is_accepted, "{folder} and {private}");
    }
}
