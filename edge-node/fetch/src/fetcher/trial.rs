//! The origin request of a trial fetch. It is the request that a fill would send under other sites than this node
//! serves, and its response is not stored.

use std::net::Ipv4Addr;

use http::{HeaderMap, Method, Response};
use rule_engine::{Sites, public_endpoints::SchemeDecision};
use serve::visitor::Visitor;
use upstream::{
    http_client,
    origin::{OriginBody, OriginError, Origins},
    shield::pass::SiteObject,
};

use super::{Fetcher, last_hop};
use crate::request::{Caller, PreviousHop, RequestHead, SiteRequest};

impl Fetcher {
    /// Sends a GET for `target` through `origins`, under the rules of `sites`. The origin learns the scheme and host of
    /// `visitor`, but not the address. Returns `None` if there is no such site, or the target is invalid.
    pub async fn try_origin(
        &self,
        origins: &Origins,
        sites: &Sites,
        visitor: &Visitor<'_>,
        target: &str,
        headers: HeaderMap,
    ) -> Option<Result<Response<OriginBody>, OriginError>> {
        let services = self.services();
        let selected = sites.select(&visitor.host)?;
        let caller = Caller {
            visitor: Visitor {
                address: Ipv4Addr::UNSPECIFIED.into(),
                ..visitor.clone().into_owned()
            },
            foreign_port: None,
            decision: SchemeDecision::Serve,
            identity: None,
            interim: None,
            metrics: services.metrics.site(""),
            previous_hop: PreviousHop::default(),
        };
        let head = RequestHead::prefetch(target.parse().ok()?, headers);
        let request = SiteRequest::new(services, sites, selected, head, caller);
        let slot = origins
            .acquire_slot(request.site(), None, None)
            .await
            .ok()?;
        let object = SiteObject {
            site: &*request.site,
            key: request.object_key(),
            host: &request.host_for_origin(),
        };
        let headers = self.whole_object_headers(&request);
        let message = request.to_origin(Method::GET, headers, http_client::empty());
        let selection = request.decisions.selection;
        Some(last_hop::fetch(origins, object, selection, message, slot).await)
    }
}
