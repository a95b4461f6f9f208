//! Random ids of points, marks and jobs.

use std::io;

use blixard_core::PointId;

pub(crate) fn random_id() -> io::Result<PointId> {
    let mut id = PointId([0; 8]);
    getrandom::fill(&mut id.0).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(id)
}
