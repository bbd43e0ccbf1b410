//! The options as they were given, by name, and which of them count.
//!
//! A cluster manager says some things twice: Pacemaker gives the plug, translated by `pcmk_host_map`, and always the node's
//! own name beside it, in any order. So nothing here depends on order, but for one name that is given again: its last value
//! counts.

use std::collections::BTreeMap;

use super::metadata::{PARAMETERS, Parameter};

/// Values by the names under which they were given.
#[derive(Debug, Default)]
pub(super) struct Given(BTreeMap<&'static str, String>);

impl Given {
    /// Reads `key=value` lines. Lines that are empty or begin with `#` mean nothing; unknown keys neither, as the convention
    /// wants it: cluster managers add their own.
    pub(super) fn from_lines(text: &str) -> Result<Self, String> {
        let mut given = Self::default();
        for line in text.lines().map(str::trim) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let (key, value) = line
                .split_once('=')
                .ok_or_else(|| format!("the line {line:?} is not of the form key=value"))?;
            if let Some(name) = known(key.trim()) {
                given.0.insert(name, value.trim().to_owned());
            }
        }
        Ok(given)
    }

    /// Reads `--key=value`, `--key value` and the convention's short options.
    pub(super) fn from_arguments(arguments: &[String]) -> Result<Self, String> {
        let mut given = Self::default();
        let mut rest = arguments.iter();
        while let Some(argument) = rest.next() {
            let unknown = || format!("{argument:?} is not an option; see: fence_ringfence --help");
            let (name, value) = if let Some(long) = argument.strip_prefix("--") {
                let (name, value) = match long.split_once('=') {
                    Some((name, value)) => (name, Some(value)),
                    None => (long, None),
                };
                (known(&name.replace('-', "_")), value)
            } else if let Some(short) = argument.strip_prefix('-') {
                let mut characters = short.chars();
                let letter = characters.next();
                let value = characters.as_str();
                let parameter = PARAMETERS
                    .iter()
                    .find(|parameter| parameter.short.is_some() && parameter.short == letter);
                let name = parameter.map(|parameter| parameter.name);
                (name, (!value.is_empty()).then_some(value))
            } else {
                return Err(unknown());
            };
            let name = name.ok_or_else(unknown)?;
            let value = match value {
                Some(value) => value.to_owned(),
                None => rest
                    .next()
                    .cloned()
                    .ok_or_else(|| format!("{argument} needs a value"))?,
            };
            given.0.insert(name, value);
        }
        Ok(given)
    }

    /// The value of an option, under whatever name it was given; an empty one is none.
    ///
    /// # Errors
    /// Two names of it contradict one another.
    pub(super) fn value(&self, name: &str) -> Result<Option<&str>, String> {
        let Some(parameter) = PARAMETERS.iter().find(|parameter| parameter.name == name) else {
            return Err(format!("{name} is not an option of this agent"));
        };
        let filled = |name: &&'static str| {
            let value = self.0.get(name).filter(|value| !value.is_empty())?;
            Some((*name, value.as_str()))
        };
        let mut same = std::iter::once(&parameter.name)
            .chain(parameter.aliases)
            .filter_map(filled);
        if let Some((first, value)) = same.next() {
            return match same.find(|(_, other)| *other != value) {
                None => Ok(Some(value)),
                Some((second, other)) => Err(format!(
                    "{first}={value} and {second}={other} contradict one another, so nothing was done: give only {first}"
                )),
            };
        }
        Ok(parameter
            .instead
            .iter()
            .find_map(filled)
            .map(|(_, value)| value))
    }

    /// The member to act on.
    ///
    /// # Errors
    /// As for [`Given::value`]; and where the plug is given and empty, and only the node's name in the cluster is left. That may
    /// be the name of another member: a slip in `pcmk_host_map` must not fence a computer that is well.
    pub(super) fn plug(&self) -> Result<Option<&str>, String> {
        let value = self.value("plug")?;
        let given: Vec<_> = ["plug", "port"]
            .into_iter()
            .filter_map(|name| self.0.get_key_value(name))
            .collect();
        match (given.first(), value) {
            (Some((name, _)), Some(value)) if given.iter().all(|(_, given)| given.is_empty()) => {
                Err(format!(
                    "{name} is empty, and the node's name in the cluster, {value}, may not be the member's name: set {name} to the member's name, or omit it and check pcmk_host_map"
                ))
            }
            _ => Ok(value),
        }
    }
}

/// The name as it is written in the list of options.
fn known(name: &str) -> Option<&'static str> {
    PARAMETERS
        .iter()
        .flat_map(Parameter::names)
        .find(|known| *known == name)
}
