//! Output of `blixard vm explain`: the nodes that fit a VM, and what excludes the others.

use std::collections::BTreeMap;

use blixard_api::{ExplainView, VerdictView};
use blixard_core::NodeId;

use crate::support::hosts;
use crate::support::output::{self, Table};

/// Maximum number of nodes that get a line each. Beyond it, nodes are grouped by the reason of their exclusion.
const NODES_LISTED: usize = 10;
/// Number of suitable nodes shown when not all nodes are listed, best first.
const FITTING_SHOWN: usize = 5;
/// Number of nodes named as examples of a reason.
const EXAMPLES: usize = 4;

/// Explains the placement of the VM. With `all`, each node gets a line.
pub(super) fn text(view: &ExplainView, all: bool) -> String {
    let (mut fitting, excluded): (Vec<&VerdictView>, Vec<&VerdictView>) =
        view.verdicts.iter().partition(|verdict| verdict.fits);
    fitting.sort_by_key(|verdict| (verdict.rank, verdict.node));

    let place = match view.node {
        Some(node) => format!("VM {} is on {}", view.vm, hosts::mention(node)),
        None => format!("VM {} is on no host yet", view.vm),
    };
    let counts = format!("{} of {} hosts fit", fitting.len(), view.verdicts.len());
    let mut head = format!("{}: {counts}\n", output::clean(&place));
    if let Some(obstacle) = &view.obstacle {
        head.push_str(&format!(
            "its host is lost, and it cannot fail over: {}\n",
            output::sentence(obstacle)
        ));
    }
    if all || view.verdicts.len() <= NODES_LISTED {
        return format!("{head}\n{}", list(fitting.iter().chain(&excluded)));
    }

    let mut text = head;
    if !fitting.is_empty() {
        let shown = FITTING_SHOWN.min(fitting.len());
        text.push_str(&format!("\n{}", list(fitting[..shown].iter())));
        if fitting.len() > shown {
            text.push_str(&format!(
                "and {} more that fit (`--all` shows them)\n",
                fitting.len() - shown
            ));
        }
    }
    if !excluded.is_empty() {
        text.push_str(&format!("\n{}", summary(&excluded)));
    }
    text
}

fn list<'a>(verdicts: impl Iterator<Item = &'a &'a VerdictView>) -> String {
    let mut table = Table::new(&["HOST", "FITS", "WHY"]);
    for verdict in verdicts {
        table.row([
            &hosts::name(verdict.node),
            &if verdict.fits { "yes" } else { "no" },
            &output::sentence(&verdict.text),
        ]);
    }
    table.render()
}

/// Formats one line for each reason, the most frequent first.
fn summary(excluded: &[&VerdictView]) -> String {
    let mut reasons: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
    for verdict in excluded {
        reasons
            .entry(verdict.sort.as_deref().unwrap_or(&verdict.text))
            .or_default()
            .push(verdict.node);
    }
    let mut reasons: Vec<_> = reasons.into_iter().collect();
    reasons.sort_by_key(|(reason, nodes)| (std::cmp::Reverse(nodes.len()), *reason));
    let mut table = Table::new(&["EXCLUDED", "WHY", "HOSTS"]);
    for (reason, nodes) in reasons {
        let count = if nodes.len() == 1 {
            "1 host".to_owned()
        } else {
            format!("{} hosts", nodes.len())
        };
        table.row([&count, &output::sentence(reason), &examples(&nodes)]);
    }
    table.render()
}

/// Lists the first few nodes, and the number of the others.
fn examples(nodes: &[NodeId]) -> String {
    let shown = hosts::names(nodes.iter().take(EXAMPLES));
    match nodes.len().saturating_sub(EXAMPLES) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fits(node: u64, rank: u32) -> VerdictView {
        VerdictView {
            node: NodeId(node),
            fits: true,
            rank: Some(rank),
            sort: None,
            lacks_hardware: false,
            is_lasting: false,
            text: format!("choice {rank}"),
        }
    }

    fn refuses(node: u64, sort: &str) -> VerdictView {
        let text = format!("{sort}, {} free", node * 10);
        VerdictView {
            node: NodeId(node),
            fits: false,
            rank: None,
            sort: Some(sort.to_owned()),
            lacks_hardware: false,
            is_lasting: false,
            text,
        }
    }

    fn view(verdicts: Vec<VerdictView>) -> ExplainView {
        ExplainView {
            vm: "web".parse().expect("a name"),
            node: None,
            verdicts,
            obstacle: None,
        }
    }

    #[test]
    fn few_nodes_have_a_line_each_with_the_best_first() {
        let view = view(vec![
            refuses(1, "too little memory"),
            fits(2, 2),
            fits(3, 1),
        ]);
        assert_eq!(
            text(&view, false),
            "VM web is on no host yet: 2 of 3 hosts fit\n\n\
             HOST  FITS  WHY\n3     yes   choice 1\n2     yes   choice 2\n1     no    too little memory, 10 free\n"
        );
    }

    #[test]
    fn many_nodes_are_grouped_by_reason() {
        let mut verdicts: Vec<VerdictView> = (1..=60)
            .map(|node| refuses(node, "too little memory"))
            .collect();
        verdicts.extend((61..=92).map(|node| refuses(node, "label zone=a is required")));
        verdicts.push(refuses(93, "not reachable"));
        verdicts
            .extend((94..=100).map(|node| fits(node, u32::try_from(101 - node).expect("small"))));
        let placed = ExplainView {
            node: Some(NodeId(100)),
            ..view(verdicts)
        };
        assert_eq!(
            text(&placed, false),
            "VM web is on node 100: 7 of 100 hosts fit\n\n\
             HOST  FITS  WHY\n\
             100   yes   choice 1\n\
             99    yes   choice 2\n\
             98    yes   choice 3\n\
             97    yes   choice 4\n\
             96    yes   choice 5\n\
             and 2 more that fit (`--all` shows them)\n\n\
             EXCLUDED  WHY                       HOSTS\n\
             60 hosts  too little memory         1, 2, 3, 4 and 56 more\n\
             32 hosts  label zone=a is required  61, 62, 63, 64 and 28 more\n\
             1 host    not reachable             93\n"
        );
        assert_eq!(text(&placed, true).lines().count(), 103);
    }

    #[test]
    fn only_reasons_are_listed_if_no_node_fits() {
        let text = text(
            &view(
                (1..=40)
                    .map(|node| refuses(node, "not reachable"))
                    .collect(),
            ),
            false,
        );
        assert!(
            text.starts_with("VM web is on no host yet: 0 of 40 hosts fit\n\nEXCLUDED"),
            "{text}"
        );
    }
}
