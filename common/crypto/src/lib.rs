//! Keys and encryption. The cluster [`secret`] authenticates nodes and encrypts stored keys ([`sealed`]). A node joins
//! with an [`invitation`], and has a key pair as its [`identity`]. A connector proves the secret of its [`tunnel`].

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod aead;
pub mod identity;
pub mod invitation;
pub mod sealed;
pub mod secret;
pub mod token;
pub mod tunnel;
