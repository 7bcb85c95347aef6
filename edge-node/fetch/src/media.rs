//! Video streams: their [`playlist`]s, a [`reader`] for those, the [`marks`] that give
//! them a lifetime, the index of an [`mp4`] file, the [`next_files`] of a player, and the positions of [`viewers`].
//! Playlists and pages are read from a [`body_start`].

pub(crate) mod body_start;
pub(crate) mod marks;
mod mp4;
pub(crate) mod next_files;
pub(crate) mod playlist;
pub(crate) mod reader;
pub(crate) mod viewers;
