//! Histories that depend on a race, and that generated runs therefore seldom have.

use std::{net::Ipv4Addr, time::Duration};

use super::{
    super::application::{Content, Page, State},
    *,
};

/// Returns an application whose page has no caching headers, and is the same for everybody.
fn application() -> Application {
    Application {
        inputs: Vec::new(),
        personal_body: false,
        vary: None,
        page: Page {
            status: 200,
            caching: &[],
        },
        exception: None,
        canonical: None,
        content: Content::Document,
        etag: None,
        weak_etag: false,
        last_modified: false,
        sets_cookie: None,
        aged_responses: 0,
        support: Support::default(),
        minimal_304: false,
        body_bytes: 100,
        compressible: false,
        chunked: false,
        early_hints: false,
    }
}

fn get(headers: &[(&str, &str)]) -> Request {
    Request {
        method: "GET".into(),
        target: "/page".into(),
        headers: headers.iter().copied().collect(),
    }
}

/// Returns the class of the violation, if a guest receives the response to an edge's own request with `headers`.
fn violation_of_sharing(headers: &[(&str, &str)]) -> Option<Class> {
    let application = application();
    let request = get(headers);
    let response = application.full_response(&request, State::default());
    let history = History {
        visits: vec![Visit {
            id: 0,
            address: Ipv4Addr::LOCALHOST,
            edge: Some("edge-1".into()),
            sent: 2,
            finished: 3,
            took: Duration::ZERO,
            request: get(&[]),
            hints: Vec::new(),
            response: Ok(response.clone()),
        }],
        exchanges: vec![Exchange {
            id: 0,
            received: 1,
            request,
            hint: None,
            full: response.clone(),
            response,
            is_redirected: false,
            is_delayed: false,
        }],
        ..History::default()
    };
    let oracle = Oracle {
        site: Site::RuleTtl,
        application: &application,
        history: &history,
    };
    let violation = oracle.check_visit(&history.visits[0]).err()?;
    Some(violation.class)
}

/// An edge fetches an offered object from the origin if a POST has invalidated the other copies meanwhile.
#[test]
fn prefetched_response_may_be_shared_unless_the_request_had_a_credential() {
    let purpose = ("sec-purpose", "prefetch");
    assert_eq!(violation_of_sharing(&[purpose]), None);
    for credential in [("cookie", "session=1"), ("x-api-key", "1")] {
        assert_eq!(
            violation_of_sharing(&[purpose, credential]),
            Some(Class::SharedByGuess)
        );
    }
}
