//! The fuzzed decoders, and the properties that each of them must have for any input:
//!
//! - It returns without a panic.
//! - Its memory is limited by the size of the input.
//! - It returns a message when it rejects the input.
//! - The accepted input passes an independent check in `checks.rs`.
//! - It accepts its own encoding of the decoded value, and encodes that to the same bytes.
//! - It rejects that encoding with one more byte, unless the format has no end.

mod checks;
mod compose;
mod containers;
mod dashboard;
mod examples;
mod guest_packets;
mod memory;
mod points;
mod teams;

use blixard_hypervisor::decoders as hypervisor;
use blixard_node::decoders as node;
use blixard_repository::decoders as repository;

/// Memory that a decoder may take for any input. It covers the tables of a parser and the allocations of serde for a
/// claimed length: 1 MiB for each open list, and few lists are nested.
const BASE_BYTES: usize = 8 << 20;
/// Memory per byte of input. A JSON value of one digit takes about 100 bytes.
const BYTES_PER_INPUT_BYTE: usize = 256;

/// A decoder with its examples and checks.
pub struct Target {
    /// Name of the target and of its folder in `corpus/`.
    pub name: &'static str,
    decode: fn(&[u8]) -> Result<Vec<u8>, String>,
    /// Returns named inputs that the decoder accepts.
    pub examples: fn() -> Vec<(String, Vec<u8>)>,
    /// Checks an accepted input and its new encoding, independently of the decoder.
    check_accepted: fn(&[u8], &[u8]) -> Result<(), String>,
    /// Part of the input that the decoder keeps in memory.
    memory_use: Memory,
    /// True when the format marks the end of the input.
    pub has_end: bool,
}

/// Part of its input that a decoder keeps in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Memory {
    /// The whole decoded input.
    Input,
    /// A part of limited size, because the input is a stream without an end.
    Limited,
    /// Up to this many bytes, whatever the input.
    Bytes(usize),
}

/// Default values for a target.
const PLAIN: Target = Target {
    name: "",
    decode: |_| Err(String::new()),
    examples: Vec::new,
    check_accepted: |_, _| Ok(()),
    memory_use: Memory::Input,
    has_end: true,
};

/// All decoders of bytes from outside.
pub const TARGETS: &[Target] = &[
    Target {
        name: "answer",
        decode: node::answer,
        examples: examples::answers,
        ..PLAIN
    },
    Target {
        name: "backup_list",
        decode: repository::chunk_list,
        examples: points::list_examples,
        check_accepted: points::check_list,
        ..PLAIN
    },
    Target {
        name: "backup_manifest",
        decode: repository::manifest,
        examples: points::manifest_examples,
        ..PLAIN
    },
    Target {
        name: "batch",
        decode: node::batch,
        examples: examples::batches,
        check_accepted: checks::batch,
        ..PLAIN
    },
    Target {
        name: "bootstrap",
        decode: node::bootstrap,
        examples: examples::bootstraps,
        check_accepted: checks::bootstrap,
        ..PLAIN
    },
    Target {
        name: "catalog_record",
        decode: node::catalog_record,
        examples: examples::catalog_records,
        check_accepted: checks::catalog_record,
        ..PLAIN
    },
    Target {
        name: "chunk_index",
        decode: node::chunk_index,
        examples: examples::chunk_indexes,
        check_accepted: checks::chunk_index,
        ..PLAIN
    },
    Target {
        name: "command",
        decode: node::command,
        examples: examples::commands,
        check_accepted: checks::command,
        ..PLAIN
    },
    Target {
        name: "compose",
        decode: compose::translate,
        examples: compose::examples,
        memory_use: Memory::Bytes(blixard_client::internal::decoders::MEMORY_BYTES_MAX),
        has_end: false,
        ..PLAIN
    },
    Target {
        name: "config",
        decode: node::config,
        examples: examples::configs,
        check_accepted: checks::config,
        ..PLAIN
    },
    Target {
        name: "container_document",
        decode: containers::document,
        examples: containers::document_examples,
        ..PLAIN
    },
    Target {
        name: "container_layer",
        decode: containers::layer,
        examples: containers::layer_examples,
        has_end: false,
        ..PLAIN
    },
    Target {
        name: "disk",
        decode: hypervisor::disk,
        examples: examples::disks,
        check_accepted: checks::disk,
        ..PLAIN
    },
    Target {
        name: "disk_client",
        decode: node::disk_client,
        examples: examples::disk_clients,
        memory_use: Memory::Limited,
        has_end: false,
        ..PLAIN
    },
    Target {
        name: "disk_frames",
        decode: repository::frames,
        examples: points::frame_examples,
        memory_use: Memory::Limited,
        ..PLAIN
    },
    Target {
        name: "disk_log",
        decode: points::disk_log,
        examples: points::disk_log_examples,
        memory_use: Memory::Limited,
        ..PLAIN
    },
    Target {
        name: "disk_server",
        decode: points::disk_server,
        examples: points::disk_server_examples,
        ..PLAIN
    },
    Target {
        name: "document_answer",
        decode: node::document_answer,
        examples: examples::document_answers,
        check_accepted: checks::document_answer,
        ..PLAIN
    },
    Target {
        name: "document_key",
        decode: node::document_key,
        examples: examples::document_keys,
        check_accepted: checks::document_key,
        ..PLAIN
    },
    Target {
        name: "document_request",
        decode: node::document_request,
        examples: examples::document_requests,
        check_accepted: checks::document_request,
        ..PLAIN
    },
    Target {
        name: "document_ticket",
        decode: node::document_ticket,
        examples: examples::document_tickets,
        check_accepted: checks::document_ticket,
        ..PLAIN
    },
    Target {
        name: "foreign_vm",
        decode: hypervisor::foreign_vm,
        examples: examples::foreign_vms,
        ..PLAIN
    },
    Target {
        name: "guest_agent",
        decode: hypervisor::guest_agent,
        examples: examples::guest_agents,
        ..PLAIN
    },
    Target {
        name: "guest_dhcp",
        decode: guest_packets::dhcp,
        examples: guest_packets::dhcp_examples,
        ..PLAIN
    },
    Target {
        name: "guest_dns",
        decode: guest_packets::dns,
        examples: guest_packets::dns_examples,
        ..PLAIN
    },
    Target {
        name: "guest_ip",
        decode: guest_packets::ip,
        examples: guest_packets::ip_examples,
        ..PLAIN
    },
    Target {
        name: "hop_answer",
        decode: node::hop_answer,
        examples: examples::hop_answers,
        check_accepted: checks::hop_answer,
        ..PLAIN
    },
    Target {
        name: "hop_frames",
        decode: node::hop_frames,
        examples: examples::hop_frames,
        check_accepted: checks::hop_frames,
        has_end: false,
        ..PLAIN
    },
    Target {
        name: "hop_request",
        decode: node::hop_request,
        examples: examples::hop_requests,
        check_accepted: checks::hop_request,
        ..PLAIN
    },
    // Nodes of other versions may append fields to these messages, so more bytes are allowed.
    Target {
        name: "join_answer",
        decode: node::join_answer,
        examples: examples::join_answers,
        has_end: false,
        ..PLAIN
    },
    Target {
        name: "join_request",
        decode: node::join_request,
        examples: examples::join_requests,
        has_end: false,
        ..PLAIN
    },
    Target {
        name: "kernel",
        decode: hypervisor::kernel,
        examples: examples::kernels,
        check_accepted: checks::kernel,
        ..PLAIN
    },
    Target {
        name: "key_ticket",
        decode: teams::key_ticket,
        examples: teams::key_ticket_examples,
        ..PLAIN
    },
    Target {
        name: "monitor",
        decode: hypervisor::monitor,
        examples: examples::monitors,
        memory_use: Memory::Limited,
        ..PLAIN
    },
    Target {
        name: "neighbours",
        decode: node::neighbours,
        examples: examples::neighbours,
        ..PLAIN
    },
    Target {
        name: "order",
        decode: hypervisor::order,
        examples: examples::orders,
        check_accepted: checks::order,
        ..PLAIN
    },
    Target {
        name: "plugin",
        decode: teams::plugin,
        examples: teams::plugin_examples,
        ..PLAIN
    },
    Target {
        name: "raft_append",
        decode: node::raft_append,
        examples: examples::raft_appends,
        has_end: false,
        ..PLAIN
    },
    Target {
        name: "raft_feed",
        decode: node::raft_feed,
        examples: examples::raft_feeds,
        has_end: false,
        ..PLAIN
    },
    Target {
        name: "raft_stream",
        decode: node::raft_stream,
        examples: examples::raft_streams,
        check_accepted: checks::raft_stream,
        ..PLAIN
    },
    Target {
        name: "registry",
        decode: node::registry,
        examples: examples::registries,
        check_accepted: checks::registry,
        ..PLAIN
    },
    Target {
        name: "replica_answer",
        decode: node::replica_answer,
        examples: points::answer_examples,
        has_end: false,
        ..PLAIN
    },
    Target {
        name: "replica_request",
        decode: node::replica_request,
        examples: points::request_examples,
        has_end: false,
        ..PLAIN
    },
    Target {
        name: "request",
        decode: node::request,
        examples: examples::requests,
        check_accepted: checks::request,
        ..PLAIN
    },
    Target {
        name: "screen",
        decode: dashboard::screen,
        examples: dashboard::screen_examples,
        memory_use: Memory::Bytes(dashboard::SCREEN_BYTES_MAX),
        ..PLAIN
    },
    Target {
        name: "share_listing",
        decode: node::share_listing,
        examples: examples::share_listings,
        check_accepted: checks::share_listing,
        ..PLAIN
    },
    Target {
        name: "share_request",
        decode: node::share_request,
        examples: examples::share_requests,
        check_accepted: checks::share_request,
        ..PLAIN
    },
    Target {
        name: "share_ticket",
        decode: node::share_ticket,
        examples: examples::share_tickets,
        check_accepted: checks::share_ticket,
        ..PLAIN
    },
    Target {
        name: "state",
        decode: node::state,
        examples: examples::states,
        check_accepted: checks::state,
        ..PLAIN
    },
    Target {
        name: "terminal",
        decode: dashboard::terminal,
        examples: dashboard::terminal_examples,
        memory_use: Memory::Limited,
        ..PLAIN
    },
    Target {
        name: "ticket",
        decode: node::ticket,
        examples: examples::tickets,
        check_accepted: checks::ticket,
        ..PLAIN
    },
    Target {
        name: "ticket_content",
        decode: node::ticket_content,
        examples: examples::ticket_contents,
        check_accepted: checks::ticket_content,
        has_end: false,
        ..PLAIN
    },
    Target {
        name: "token",
        decode: teams::token,
        examples: teams::token_examples,
        ..PLAIN
    },
    Target {
        name: "trace",
        decode: node::trace,
        examples: examples::traces,
        check_accepted: checks::trace,
        ..PLAIN
    },
];

/// Returns the target with the given name.
pub fn target(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}

impl Target {
    /// Decodes an input, and returns its new encoding or the message of the rejection.
    pub fn decode(&self, input: &[u8]) -> Result<Vec<u8>, String> {
        (self.decode)(input)
    }

    /// Panics unless the decoder has all required properties for this input.
    pub fn check(&self, input: &[u8]) {
        let name = self.name;
        let (decoded, peak_bytes) = memory::with_peak_memory(|| self.decode(input));
        let for_input = match self.memory_use {
            Memory::Input => input.len() * BYTES_PER_INPUT_BYTE,
            Memory::Limited => 0,
            Memory::Bytes(bytes) => bytes,
        };
        let allowed = BASE_BYTES + for_input;
        assert!(
            peak_bytes <= allowed,
            "{name}: {peak_bytes} bytes for an input of {}",
            input.len()
        );
        let encoded = match decoded {
            Ok(encoded) => encoded,
            Err(error) => {
                assert!(
                    !error.trim().is_empty(),
                    "{name}: rejected without a message"
                );
                return;
            }
        };
        if let Err(error) = (self.check_accepted)(input, &encoded) {
            panic!("{name}: accepted, but {error}");
        }
        if encoded.is_empty() {
            return;
        }
        let second = self.decode(&encoded).unwrap_or_else(|error| {
            panic!("{name}: the new encoding of an accepted input is rejected: {error}")
        });
        assert!(
            second == encoded,
            "{name}: the new encoding changes when it is decoded and encoded again"
        );
        if self.has_end {
            let longer = [&encoded[..], &[0]].concat();
            assert!(
                self.decode(&longer).is_err(),
                "{name}: an additional byte at the end is accepted"
            );
        }
    }
}
