//! The commands that messages advise. Operators paste them into a root shell, and guests choose some of their arguments.
//!
//! Advice is a sentence that contains a [`Command`]:
//!
//! ```text
//! let online = advice::command!("device online {} --path {}", name, path.display());
//! failure.advise(format!("if the disk works again, run: {online}"))
//! ```
//!
//! A word in capitals, such as `PATH`, is for the operator to fill in. A command that never varies may be part of the sentence.
//! `cli/src/tests/advised.rs` finds both kinds in the source of every crate, and gives them to the real parser. It also fails
//! if a sentence puts a value into a command by itself.

use std::fmt;

/// A command of `ringfence`, without that word. Each `{}` stands for one argument or a part of one, and never for an option.
#[macro_export]
macro_rules! command {
    ($template:literal $(, $argument:expr)* $(,)?) => {
        $crate::other_program!(concat!("ringfence ", $template) $(, $argument)*)
    };
}

/// A command of another program, such as `mv {} {}`.
#[macro_export]
macro_rules! other_program {
    ($template:expr $(, $argument:expr)* $(,)?) => {{
        const _: () = $crate::check($template, &[$(stringify!($argument)),*]);
        $crate::Command::new($template, &[$($argument.to_string()),*])
    }};
}

/// A command with its arguments. It is displayed as a line for a POSIX shell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    words: Vec<String>,
}

impl Command {
    #[doc(hidden)]
    pub fn new(template: &str, arguments: &[String]) -> Self {
        let mut arguments = arguments.iter();
        let words = template.split(' ').map(|word| {
            let mut texts = word.split("{}");
            let start = texts.next().unwrap_or_default().to_owned();
            texts
                .zip(&mut arguments)
                .fold(start, |word, (text, argument)| word + argument + text)
        });
        Self {
            words: words.collect(),
        }
    }

    /// The command in quotation marks, for one with a path in the middle of a sentence. If it has quotes of its own, it is in
    /// parentheses instead: outer quotes that are pasted with it would undo the inner ones.
    pub fn set_off(&self) -> String {
        match self.to_string() {
            line if line.contains('\'') => format!("({line})"),
            line => format!("'{line}'"),
        }
    }

    /// Adds a list of arguments.
    pub fn with_values(mut self, values: impl IntoIterator<Item = impl ToString>) -> Self {
        self.words
            .extend(values.into_iter().map(|it| it.to_string()));
        self
    }

    /// Adds an option such as `--to {}` once for each value, and so not at all for `None`.
    pub fn with_option(
        mut self,
        template: &'static str,
        values: impl IntoIterator<Item = impl ToString>,
    ) -> Self {
        for value in values {
            self.words
                .extend(Self::new(template, &[value.to_string()]).words);
        }
        self
    }

    /// Adds an option that never varies, if it is wanted.
    pub fn with_flag(self, flag: &'static str, is_wanted: bool) -> Self {
        self.with_values(flag.split(' ').filter(|_| is_wanted))
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words = Vec::from_iter(self.words.iter().map(|it| shell_word(it)));
        f.write_str(&words.join(" "))
    }
}

impl From<Command> for String {
    fn from(command: Command) -> String {
        command.to_string()
    }
}

/// `text` as one word that a shell passes on unchanged.
pub fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:/,=+@%".contains(c);
    // zsh expands a word that begins with an equals sign.
    match text.chars().all(is_plain) && !text.is_empty() && !text.starts_with('=') {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

/// Stops the compiler unless the template has one `{}` for each argument.
#[doc(hidden)]
pub const fn check(template: &str, arguments: &[&str]) {
    let (mut rest, mut count) = (template.as_bytes(), 0);
    while let [first, others @ ..] = rest {
        if *first == b'{' {
            assert!(
                matches!(others, [b'}', ..]),
                "name the argument after the template"
            );
            count += 1;
        }
        rest = others;
    }
    assert!(count == arguments.len(), "the number of arguments is wrong");
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_what_needs_quotes_gets_them() {
        let delete = command!("snapshot delete {}@{} --force", "acme/db", 7);
        assert_eq!(
            delete.to_string(),
            "ringfence snapshot delete acme/db@7 --force"
        );
        let import = command!("pool import {}", "/x/old disk").with_values(["/dev/sdb"]);
        assert_eq!(
            import.to_string(),
            "ringfence pool import '/x/old disk' /dev/sdb"
        );
    }

    #[test]
    fn an_option_without_a_value_is_left_out() {
        let add = command!("device add d {}:{}", "b", "/a b")
            .with_option("--size {}", Some(5))
            .with_option("--secret-file {}", None::<&str>)
            .with_flag("--direct", true)
            .with_flag("--force", false);
        assert_eq!(
            add.to_string(),
            "ringfence device add d 'b:/a b' --size 5 --direct"
        );
    }

    #[test]
    fn a_shell_passes_each_argument_on_unchanged() {
        let words = [
            "",
            "a b",
            "it's",
            "$(echo x)",
            "`echo x`",
            "*",
            "~",
            "#",
            "{}",
            "a\nb",
            "\\",
            "\"",
            "é",
        ];
        let line = other_program!("printf {}", "%s|")
            .with_values(words)
            .to_string();
        let output = std::process::Command::new("sh")
            .args(["-c", &line])
            .output()
            .unwrap();
        assert_eq!(
            String::from_utf8(output.stdout).unwrap(),
            words.join("|") + "|"
        );
    }
}
