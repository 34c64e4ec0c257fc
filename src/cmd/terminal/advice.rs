//! Makes the commands that messages recommend reach the same cluster as the command that prints them.
//!
//! Servers write most advice, and do not know how the client found them. Pasted without `--master`, it would go to
//! whatever listens on the default port.

use std::sync::OnceLock;

const PROGRAM: &str = "catstore ";

/// An option that selects the cluster, with its variable and its value, which is quoted for a shell.
pub type Setting = (&'static str, &'static str, String);

/// The subcommands that connect to a cluster, and the settings that this process has from its command line.
#[derive(Debug)]
pub struct Aim {
    pub subcommands: Vec<String>,
    pub settings: Vec<Setting>,
}

pub static AIM: OnceLock<Aim> = OnceLock::new();

/// Returns `text` with [`AIM`] applied, if it is set.
pub fn aimed(text: &str) -> String {
    AIM.get().map_or_else(|| text.to_owned(), |aim| aim.apply(text))
}

impl Aim {
    /// Puts variables before each command in `text`. Unlike options, they need not know where a command ends.
    fn apply(&self, text: &str) -> String {
        let mut pieces = text.split(PROGRAM);
        let mut aimed = pieces.next().unwrap_or_default().to_owned();
        for piece in pieces {
            let words: Vec<&str> = piece.split(['`', '\n']).next().unwrap_or_default().split(' ').collect();
            let starts_command = aimed.ends_with('`') || aimed.ends_with(": ") || aimed.ends_with("  ");
            if starts_command && self.subcommands.iter().any(|name| name == words[0]) {
                for (_, variable, value) in
                    self.settings.iter().filter(|(option, ..)| !words.contains(option))
                {
                    aimed += &format!("{variable}={value} ");
                }
            }
            aimed += PROGRAM;
            aimed += piece;
        }
        aimed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_that_lack_a_setting_get_it() {
        let settings = vec![("--master", "M", "a:1".to_owned()), ("--ca", "C", "'my ca'".to_owned())];
        let aim = Aim { subcommands: vec!["drain".into(), "open".into()], settings };
        for (text, expected) in [
            (
                "run `catstore drain 1`, or use --master",
                "run `M=a:1 C='my ca' catstore drain 1`, or use --master",
            ),
            ("closed: catstore open --master b:2\n", "closed: C='my ca' catstore open --master b:2\n"),
            (
                "see `catstore token new`; let catstore drain it",
                "see `catstore token new`; let catstore drain it",
            ),
        ] {
            assert_eq!(aim.apply(text), expected);
        }
    }
}
