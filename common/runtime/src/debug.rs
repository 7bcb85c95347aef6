//! `Debug` for types whose content is secret or cannot be printed.

/// Implements `Debug` for the given types, printing only the type name.
#[macro_export]
macro_rules! debug_by_name {
    ($($name:ident),+) => {$(
        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(stringify!($name))
            }
        }
    )+};
}
