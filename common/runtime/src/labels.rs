//! Enums whose variants have a fixed text, for metric labels, logs and headers.

/// Declares an enum whose variants each have a text for metrics, logs and headers.
#[macro_export]
macro_rules! worded {
    ($(#[$about:meta])* $vis:vis enum $name:ident { $($(#[$doc:meta])* $variant:ident = $text:literal,)* }) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        $vis enum $name { $($(#[$doc])* $variant,)* }

        impl $name {
            /// Returns the variant's text.
            $vis fn label(self) -> &'static str {
                match self { $(Self::$variant => $text,)* }
            }
        }
    };
}

/// Declares an enum as `worded!` does, and adds a list of all its variants.
#[macro_export]
macro_rules! label {
    ($(#[$about:meta])* $vis:vis enum $name:ident { $($(#[$doc:meta])* $variant:ident = $text:literal,)* }) => {
        $crate::worded! { $(#[$about])* $vis enum $name { $($(#[$doc])* $variant = $text,)* } }

        impl $name {
            /// All variants.
            $vis const ALL: [Self; [$($text),*].len()] = [$(Self::$variant),*];
        }
    };
}
