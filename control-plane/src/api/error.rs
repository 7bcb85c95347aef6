//! The API's error response: a status, a reason, and the request field that is invalid.

use std::fmt::{Debug, Display};

use axum::{
    Json,
    http::StatusCode,
    response::{IntoResponse, Response},
};
use wire::{ErrorResponse, purge_dialects::TranslateError};

/// An error that is sent as the response to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ApiError {
    status: StatusCode,
    body: ErrorResponse,
}

impl ApiError {
    /// Creates a 400 error for an invalid parameter.
    pub(crate) fn parameter(field: &str, reason: impl ToString) -> Self {
        Self::field(StatusCode::BAD_REQUEST, field, reason)
    }

    /// Creates a 400 error from the field and reason that a request's validation returns.
    pub(crate) fn from_validation((field, reason): (&str, String)) -> Self {
        Self::parameter(field, reason)
    }

    /// Creates a 400 error for a parameter that is not a number from 1 to `max`.
    pub(crate) fn out_of_range(field: &str, given: impl Debug, max: impl Display) -> Self {
        Self::parameter(field, format!("1 to {max}, not {given:?}"))
    }

    /// Creates a 400 error for a `client` parameter that is not an IP address.
    pub(crate) fn invalid_client(given: &str) -> Self {
        let given: String = given.chars().take(80).collect();
        Self::parameter("client", format!("{given:?} is not an IP address"))
    }

    /// Creates a 400 error for an unknown parameter, so that a misspelt one is not silently ignored.
    pub(crate) fn unknown_parameter(name: &str) -> Self {
        Self::parameter(&truncated(name), "no such parameter")
    }

    /// Creates an error with this status for an invalid field. The reason is prefixed with the field's name.
    pub(crate) fn field(status: StatusCode, field: &str, reason: impl ToString) -> Self {
        Self::of_field(status, field, format!("{field}: {}", reason.to_string()))
    }

    /// Creates an error for an invalid field, with a reason that already names the field.
    pub(crate) fn of_field(status: StatusCode, field: &str, reason: impl ToString) -> Self {
        let mut error = Self::new(status, reason);
        error.body.field = Some(field.to_owned());
        error
    }

    /// Prefixes the error's field name and reason with `outer`, the name of the enclosing field.
    pub(crate) fn within(mut self, outer: &str) -> Self {
        self.body.error = format!("{outer}: {}", self.body.error);
        self.body.field = Some(match self.body.field {
            Some(field) => format!("{outer}.{field}"),
            None => outer.to_owned(),
        });
        self
    }

    /// Adds the line number of the mistake in a TOML body, if `line_of` finds it from the field and reason.
    pub(crate) fn with_line(mut self, line_of: impl FnOnce(&str, &str) -> Option<usize>) -> Self {
        let field = self.body.field.as_deref().unwrap_or_default();
        self.body.line = line_of(field, &self.body.error);
        self
    }

    /// Creates a 422 error for a field whose value is invalid.
    pub(crate) fn invalid_field(field: &str, reason: impl ToString) -> Self {
        Self::field(StatusCode::UNPROCESSABLE_ENTITY, field, reason)
    }

    /// Creates a 400 error that does not refer to a field.
    pub(crate) fn bad_request(reason: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, reason)
    }

    /// Creates a 409 error.
    pub(crate) fn conflict(reason: impl ToString) -> Self {
        Self::new(StatusCode::CONFLICT, reason)
    }

    /// Creates a 503 error.
    pub(crate) fn unavailable(reason: impl ToString) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, reason)
    }

    /// Creates a 404 error.
    pub(crate) fn not_found(reason: impl ToString) -> Self {
        Self::new(StatusCode::NOT_FOUND, reason)
    }

    /// Creates an error that does not refer to a field.
    pub(crate) fn new(status: StatusCode, reason: impl ToString) -> Self {
        Self {
            status,
            body: ErrorResponse {
                error: reason.to_string(),
                field: None,
                line: None,
            },
        }
    }
}

/// Truncates a name from a request, for use in error messages.
pub(super) fn truncated(name: &str) -> String {
    name.chars().take(64).collect()
}

impl From<TranslateError> for ApiError {
    fn from(error: TranslateError) -> Self {
        Self::field(error.status, &error.field, error.reason)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.status, Json(self.body)).into_response()
    }
}
