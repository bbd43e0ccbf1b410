//! Texts that are valid as one initiator name, but that were almost certainly not meant as one.
//!
//! A name may contain spaces and commas, because QEMU derives it from the name of the virtual machine. So a list of names is a
//! valid name too. No guest has it, and a revoke or a fence of it would stop nobody.

use super::Grantee;

const TYPES: [&str; 4] = ["iqn.", "eui.", "naa.", "nqn."];

/// What a list or a quotation leaves at the end of a name.
const LEFTOVERS: [char; 6] = [' ', ',', ';', '|', '"', '\''];

/// Why a text is not one name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mistake {
    /// The cause, and what to give instead.
    pub why: &'static str,
    /// The names that were probably meant, in the form in which names are compared.
    pub meant: Vec<String>,
}

impl Mistake {
    /// Whether there is no doubt about the names that were meant.
    pub fn is_clear(&self) -> bool {
        self.meant.iter().all(|name| !name.contains(is_separator))
    }

    /// All names that may have been meant. Of `iqn.x:a and iqn.x:b` these are `iqn.x:a and`, `iqn.x:a` and `iqn.x:b`.
    pub fn candidates(&self) -> impl Iterator<Item = &str> {
        self.meant.iter().flat_map(|name| {
            let first_word = name.split_once(is_separator).map(|(word, _)| word);
            first_word.into_iter().chain([name.as_str()])
        })
    }
}

fn is_separator(c: char) -> bool {
    !c.is_alphanumeric() && !"-.:_*".contains(c)
}

/// Whether `rest`, which is in lower case and follows the character `before`, begins another name.
fn begins_name(before: char, rest: &str) -> bool {
    let after_type = TYPES.iter().find_map(|kind| rest.strip_prefix(kind));
    if is_separator(before) {
        return after_type.is_some() || Grantee::parse(rest).domain().is_some();
    }
    // A text field joins pasted lines without a separator. Only the date shows that a name begins there.
    let is_dated = |rest: &str| {
        let year = rest.split_once('-').map_or("", |(year, _)| year);
        year.len() == 4 && year.bytes().all(|byte| byte.is_ascii_digit())
    };
    before.is_alphanumeric() && after_type.is_some_and(is_dated)
}

/// Finds a list of names, a name that was wrapped over two lines, or a name with leftovers of its surroundings.
pub fn mistake(name: &str) -> Option<Mistake> {
    let lower = name.to_ascii_lowercase();
    let mut bounds = vec![0];
    for (at, before) in lower.char_indices() {
        let next = at + before.len_utf8();
        if begins_name(before, &lower[next..]) {
            bounds.push(next);
        }
    }
    bounds.push(name.len());
    let clean = |part: &str| {
        // SCSI tools show an initiator port as NAME,i,0xISID.
        let part = part.split_once(",i,0x").map_or(part, |(name, _)| name);
        let part = part.trim_end_matches(LEFTOVERS);
        let (authority, rest) = part.split_at(part.find(':').unwrap_or(part.len()));
        match Grantee::parse(part) {
            Grantee::Domain(_) => part.to_owned(),
            _ => super::fold(&(authority.replace(' ', "") + rest)),
        }
    };
    let meant: Vec<String> = bounds
        .windows(2)
        .map(|it| clean(&name[it[0]..it[1]]))
        .collect();
    let why = match meant.as_slice() {
        [one] if one.to_lowercase() == name.to_lowercase() => return None,
        [one] if name.to_lowercase().starts_with(&one.to_lowercase()) => {
            "other text follows the name; give only the name"
        }
        [_] => {
            "the name has a space before its first colon, as if it was copied from two lines; remove the space"
        }
        _ => "these are several names; give each one separately",
    };
    Some(Mistake { why, meant })
}

/// The comment at the end of a value. systemd does not remove one from a line of an environment file.
pub fn comment_in(value: &str) -> Option<&str> {
    let starts = ["#", " ;", " //"]
        .into_iter()
        .filter_map(|mark| value.find(mark));
    starts.min().map(|at| value[at..].trim_start())
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "iqn.2026-11.com.example:a";
    const B: &str = "iqn.2026-11.com.example:b";

    #[test]
    fn a_list_is_found_with_any_separator() {
        for separator in [",", " ", ", ", ";", "; ", "|", "\",\"", ""] {
            let found = mistake(&format!("{A}{separator}{B}")).unwrap();
            assert_eq!(found.meant, [A, B], "{separator:?}");
            assert!(found.is_clear());
        }
        let mixed = mistake("nqn.x:A,IQN.x:B eui.02004567a425678d,domain:Web").unwrap();
        assert_eq!(
            mixed.meant,
            ["nqn.x:A", "iqn.x:b", "eui.02004567a425678d", "domain:Web"]
        );
        let words = mistake(&format!("{A} and {B}")).unwrap();
        assert!(!words.is_clear());
        assert!(words.candidates().any(|name| name == A));
    }

    #[test]
    fn a_wrapped_name_and_leftovers_are_found() {
        for text in [
            "iqn.2026-11.com. example:a",
            "iqn.2026-11.com.example:a,",
            "iqn.2026-11.com.example:a\"",
            "iqn.2026-11.com.example:a,i,0x23d000001",
        ] {
            assert_eq!(mistake(text).unwrap().meant, [A], "{text}");
        }
    }

    #[test]
    fn the_names_of_real_initiators_are_no_mistake() {
        for name in [
            A,
            "*",
            "domain:Web",
            "iqn.2026-11.com.example:vm*",
            "iqn.2008-11.org.linux-kvm:sql server (2), old/new",
            "iqn.2008-11.org.linux-kvm:büro #1",
            "iqn.1991-05.com.microsoft:liqn.example.com",
            "nqn.2026-11.dev.ringfence:eui.02004567a425678d",
            "nqn.2026-11.com.Example:VM1",
        ] {
            assert_eq!(mistake(name), None, "{name}");
        }
    }

    #[test]
    fn a_comment_is_found_after_quotes_too() {
        assert_eq!(comment_in("iqn.x:a # as before"), Some("# as before"));
        assert_eq!(comment_in("iqn.x:a# as before"), Some("# as before"));
        assert_eq!(comment_in("iqn.x:a ; old"), Some("; old"));
        assert_eq!(comment_in("iqn.x:my storage"), None);
    }
}
