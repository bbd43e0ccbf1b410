//! Does in Chromium what the page's paragraphs about the browser say, with their labels.

use anyhow::{Context as _, Result};

use super::page::{Gesture, Line, Outcome, SERVERS, disk_of};
use super::reader::{Computers, Reader};
use crate::page::browser::{Browser, DIALOG};

/// The open dialog, or else the whole page.
const IN_FRONT: &str = "(//dialog[@open] | //body[not(.//dialog[@open])])";

/// Does one thing.
///
/// # Errors
/// The web UI has no such label, or refuses.
pub fn perform(
    browser: &Browser,
    gesture: Gesture,
    reader: &mut Reader,
    computers: &mut impl Computers,
) -> Result<()> {
    println!("browser: {gesture:?}");
    match gesture {
        Gesture::Open(url) => browser.open(url),
        Gesture::See(text) => browser.shows(text),
        Gesture::Enter(label, value) => enter(browser, label, &reader.own(value)),
        Gesture::Use(label @ "Token") => {
            let token = reader.printed.iter().rev().find_map(|it| it.lines().next());
            enter(
                browser,
                label,
                token.context("no command has printed a token")?,
            )
        }
        Gesture::Use(label @ "Empty disks") => {
            // Here both daemons see both disks. The dialog's title names the second server.
            browser.find(DIALOG)?;
            let is_second = browser
                .run("return document.querySelector('dialog h2').textContent")?
                != "Add disks";
            let disk = reader.own(&disk_of(SERVERS[usize::from(is_second)]));
            browser.press(&format!(
                "{DIALOG}//fieldset[legend[starts-with(., '{label}')]]//input[@value='{disk}']"
            ))
        }
        Gesture::Use(label) => press(browser, label),
        Gesture::RunLineOn(computer) => {
            let shown = browser.run("return document.querySelector('dialog pre').textContent")?;
            let line = Line {
                computer,
                command: shown.as_str().context("a command")?,
                outcome: Outcome::Succeeds,
            };
            reader.follow(computers, line)
        }
    }
}

fn enter(browser: &Browser, label: &str, value: &str) -> Result<()> {
    browser.type_into(
        &format!("{DIALOG}//label[span/text()='{label}']/input"),
        value,
    )
}

fn press(browser: &Browser, label: &str) -> Result<()> {
    let path = format!("{IN_FRONT}//*[self::button or self::a][normalize-space()='{label}']");
    browser.find(&path)?;
    let kind = browser.run(&format!(
        "const it = document.evaluate(\"{path}\", document).iterateNext(); \
         return it.closest('dialog') ? it.type : it.localName === 'button' && 'opens'"
    ))?;
    match kind.as_str() {
        Some("submit") => browser.submit(),
        Some("opens") => browser.opens(IN_FRONT, label),
        _ => browser.press(&path),
    }
}
