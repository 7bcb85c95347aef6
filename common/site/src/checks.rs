//! The checks of a whole site: [`normalize`] accepts the forms that users write, [`validation`] refuses what cannot work, and
//! [`warnings`] names what is valid but probably unintended.

pub(crate) mod normalize;
pub(crate) mod validation;
pub(crate) mod warnings;
