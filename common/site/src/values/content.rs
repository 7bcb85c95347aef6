//! Text that a site takes from a file: redirects, error pages, fixed responses, users and keys. The file is read where the site is
//! applied, and its text travels with the site. Secrets travel encrypted.

use std::path::{Path, PathBuf};

use crypto::{
    sealed::{self, UnsealError},
    secret::ClusterSecret,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use settings::text;

use crate::{BadSite, Site, field_error::FieldError, keys::SHOWN, secret};

/// Maximum size of a file: enough for 10,000 redirects of 400 bytes.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Text, or `{ file = "…" }` with a path relative to the file that holds the site.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(
    untagged,
    deny_unknown_fields,
    expecting = "expected text, or { file = \"…\" }"
)]
#[schemars(inline)]
pub enum Content {
    /// The text itself.
    Text(String),
    /// A file that has not been read yet.
    File {
        /// The file's path.
        file: String,
    },
    /// A secret as control planes store and send it.
    Sealed {
        /// The text, encrypted with the cluster secret.
        #[schemars(extend("key" = SHOWN))]
        sealed: String,
    },
}

// Leaves out the text, which may be a secret.
runtime::debug_by_name!(Content);

impl Content {
    /// Returns the text, unless it is encrypted or still in a file.
    pub fn text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            Self::File { .. } | Self::Sealed { .. } => None,
        }
    }

    /// Returns the text of a setting that is not a secret.
    pub(crate) fn public(&self, field: &'static str) -> Result<&str, FieldError> {
        let text = self.check_secret(field)?;
        text.ok_or_else(|| (field, "is not a secret; write the text itself".to_owned()))
    }

    /// Checks that the file has been read. Returns the text, unless it is encrypted.
    pub(crate) fn check_secret(&self, field: &'static str) -> Result<Option<&str>, FieldError> {
        let Self::File { file } = self else {
            return Ok(self.text());
        };
        let reason = format!(
            "the API reads no files; send the text of {file:?}, or use `control-plane sites apply`"
        );
        Err((field, reason))
    }
}

impl Site {
    /// Replaces each `{ file = … }` by the file's text. Relative paths start at `dir`. Blocks.
    ///
    /// # Errors
    ///
    /// A file cannot be read, is too large, or is not text.
    pub fn read_files(&mut self, dir: &Path) -> Result<(), BadSite> {
        let read = |field, content: &mut Content| {
            if let Content::File { file } = content {
                let path = dir.join(file);
                let text = text::read(&path, FILE_BYTES_MAX);
                let text = text.map_err(|error| (field, format!("{}: {error}", path.display())))?;
                *content = Content::Text(text);
            }
            Ok(())
        };
        let mut read_all = || -> Result<(), FieldError> {
            for (field, secret) in self.secrets_mut() {
                if secret.text().is_some_and(|text| dir.join(text).is_file()) {
                    let mistake = format!("{field} {}", secret::FILE_NAME);
                    settings::tolerable(Err(mistake))
                        .map_err(|_| (field, secret::FILE_NAME.into()))?;
                }
                read(field, secret)?;
            }
            let of_rules = self.rule.iter_mut().map(|rule| &mut rule.errors);
            for pages in of_rules.chain([&mut self.errors]) {
                pages
                    .values_mut()
                    .try_for_each(|page| read("errors", page))?;
            }
            let of_rules = self.rule.iter_mut().flat_map(|rule| &mut rule.respond);
            for response in of_rules.chain(&mut self.respond) {
                (response.body.iter_mut()).try_for_each(|body| read("respond.body", body))?;
            }
            (self.redirects.iter_mut()).try_for_each(|list| read("redirects", list))
        };
        read_all().map_err(|problem| self.bad(problem))
    }

    fn secrets_mut(&mut self) -> impl Iterator<Item = (&'static str, &mut Content)> {
        let of_access = self.access.iter_mut().flat_map(|rule| {
            let users = rule.users.iter_mut().map(|users| ("access.users", users));
            users.chain(rule.keys.iter_mut().map(|key| ("access.keys", key)))
        });
        let of_rules = self.rule.iter_mut().flat_map(|rule| &mut rule.origins);
        let buckets = (self.origins.iter_mut().chain(of_rules)).flat_map(|origin| &mut origin.s3);
        let of_buckets = buckets.flat_map(|bucket| &mut bucket.secret);
        of_access.chain(of_buckets.map(|secret| ("origins.s3.secret", secret)))
    }

    /// Returns the files with secrets that [`Site::read_files`] would read, as they are written.
    pub fn secret_files(&self) -> Vec<PathBuf> {
        let mut site = self.clone();
        let file = |(_, secret): (_, &mut Content)| match secret {
            Content::File { file } => Some(PathBuf::from(&*file)),
            _ => None,
        };
        site.secrets_mut().filter_map(file).collect()
    }

    /// Reduces the text of each key to the secret in it. Returns the secrets in plain text that anyone could guess.
    pub(crate) fn normalize_secrets(&mut self) -> Vec<FieldError> {
        let mut mistakes = Vec::new();
        if let Some(value) = self.origin_header.iter().find_map(|own| own.value.as_ref()) {
            mistakes.extend(secret::mistake(value).map(|why| ("origin_header.value", why.into())));
        }
        for (field, content) in self.secrets_mut() {
            if let Content::Text(text) = content
                && field != "access.users"
            {
                match secret::mistake(secret::parse(text)) {
                    Some(why) => mistakes.push((field, why.into())),
                    None => *text = secret::parse(text).to_owned(),
                }
            }
        }
        mistakes
    }

    /// Rejects secrets in plain text that anyone could guess. [`Site::validated`] cannot see them once they are sealed.
    ///
    /// # Errors
    ///
    /// A secret is a file name or a placeholder.
    pub fn check_secrets(&mut self) -> Result<(), BadSite> {
        let mistake = self.normalize_secrets().into_iter().next();
        mistake.map_or(Ok(()), |mistake| Err(self.bad(mistake)))
    }

    /// Checks whether the site has anything that [`Site::seal`] encrypts.
    pub fn has_secrets(&self) -> bool {
        let mut buckets = self.all_origins().flat_map(|origin| &origin.s3);
        self.origin_header.is_some()
            || buckets.any(|bucket| bucket.secret.is_some())
            || (self.access.iter()).any(|rule| rule.users.is_some() || !rule.keys.is_empty())
    }

    /// Replaces all secrets in plain text by the word "hidden", for printing.
    pub fn hide_secrets(&mut self) {
        self.origin_header
            .iter_mut()
            .for_each(|header| header.hide());
        for (_, secret) in self.secrets_mut() {
            if let Content::Text(text) = secret {
                secret::HIDDEN.clone_into(text);
            }
        }
    }

    /// Encrypts the site's secrets, so that it can be stored, shown and sent. The same value always gives the same
    /// ciphertext, so that an unchanged site compares equal.
    ///
    /// # Errors
    ///
    /// A value is already encrypted, and cannot be decrypted with this secret.
    pub fn seal(&mut self, secret: &ClusterSecret) -> Result<(), UnsealError> {
        let context = self.secret_context();
        for (_, content) in self.secrets_mut() {
            let text = reveal(content, &context, Some(secret))?;
            let sealed = sealed::seal_deterministic(secret, &context, text.as_bytes());
            *content = Content::Sealed { sealed };
        }
        self.seal_origin_header(secret)
    }

    /// Returns the text of one of the site's secrets, without the whitespace around it.
    ///
    /// # Errors
    ///
    /// The value cannot be decrypted with this secret.
    pub fn reveal(
        &self,
        content: &Content,
        secret: Option<&ClusterSecret>,
    ) -> Result<String, UnsealError> {
        reveal(content, &self.secret_context(), secret)
    }

    fn secret_context(&self) -> String {
        format!("sites/{}/secret", self.name)
    }
}

fn reveal(
    content: &Content,
    context: &str,
    secret: Option<&ClusterSecret>,
) -> Result<String, UnsealError> {
    match (content, secret) {
        (Content::Text(text), _) => Ok(text.trim().to_owned()),
        (Content::Sealed { sealed }, Some(secret)) => {
            let text = sealed::open(secret, context, sealed)?;
            String::from_utf8(text).map_err(|_| UnsealError::Malformed)
        }
        (Content::Sealed { .. }, None) | (Content::File { .. }, _) => Err(UnsealError::Malformed),
    }
}
