//! Fetches and packs the files that users share. `blixard-sharing` has the code.

pub use blixard_sharing::shares::{
    ENTRIES_MAX, Entry, FetchError, FetchProgress, Fetched, Kind, LISTING_BYTES_MAX, Listing,
    ListingError, PackError, Packed, ShareTicket, StagingError, fetch,
};
