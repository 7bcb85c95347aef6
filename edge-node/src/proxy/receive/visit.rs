//! Responds to the [visits](wire::visit) of control planes, and to the probes of other edges.

use http::{HeaderValue, Request, Response, StatusCode};
use rule_engine::forward;
use serve::{Connection, body::RequestBody};
use wire::visit::{HEADER, OTHER_CLUSTER, PADDING, PADDING_TEXT, SAME_CLUSTER};

use crate::proxy::{Proxy, respond::body::Payload};

impl Proxy {
    /// Responds with 200 if a site has the host. A visit from this node's own cluster is neither counted nor logged.
    pub(in crate::proxy) async fn respond_to_visit(
        &self,
        mut request: Request<RequestBody>,
        connection: &Connection,
        is_own: bool,
    ) -> Response<Payload> {
        let me = &self.services().me;
        // The loop check ends the request as soon as its site is selected.
        request.headers_mut().remove("cdn-loop");
        forward::join_loop(request.headers_mut(), me);
        let is_padded = request.headers().contains_key(PADDING);
        let mut in_flight = self.start_accounting(&request, connection);
        let mut response = self.dispatch(request, connection, &mut in_flight).await;
        response.body_mut().discard();
        if response.status() == StatusCode::LOOP_DETECTED {
            *response.status_mut() = StatusCode::OK;
        }
        if is_own {
            response.headers_mut().insert(HEADER, SAME_CLUSTER);
            if is_padded {
                response
                    .headers_mut()
                    .insert(PADDING, HeaderValue::from_static(PADDING_TEXT));
            }
            in_flight.forget();
        } else {
            response.headers_mut().insert(HEADER, OTHER_CLUSTER);
            in_flight.attach_to(&mut response, me);
        }
        response
    }
}
