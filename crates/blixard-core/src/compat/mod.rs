//! Forms and names of earlier releases.

mod definition;
mod renamed;
