//! Gives commands their present names in the advice of nodes.
//!
//! Rejections are part of the replicated state, so all releases word them alike. Older nodes also use the earlier names.

const NAMES: [(&str, &str); 7] = [
    ("`blixard cluster grant ", "`blixard client grant "),
    ("`blixard cluster drain ", "`blixard host drain "),
    ("`blixard cluster remove ", "`blixard host remove "),
    ("`blixard cluster uncordon ", "`blixard host uncordon "),
    ("`blixard vm status ", "`blixard vm show "),
    (" --node ", " --host "),
    (" --unset node`", " --unset host`"),
];

pub(crate) fn replaced(text: &str) -> String {
    let mut text = text.to_owned();
    for (earlier, present) in NAMES {
        if text.contains(earlier) {
            text = text.replace(earlier, present);
        }
    }
    text
}
