//! Requests about the definitions of VMs.

use blixard_core::{GuestSystem, VmDefinition, VmName};
use http::Method;

use super::documents::escaped;
use super::{Client, ClientError, optional_query};
use crate::views::{
    DefaultsQuery, DefinedView, DefinitionView, DeleteDefinition, LabelFilter, PutDefinition,
    VmView,
};

/// Number of VMs in one page of a list.
const PAGE_VMS: usize = 5000;

impl Client {
    /// Lists the definitions of the VMs whose labels meet all filters, by name.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn definitions(
        &self,
        filters: &[LabelFilter],
    ) -> Result<Vec<DefinitionView>, ClientError> {
        let path = format!("/v1/definitions?stale=false{}", label_query(filters));
        self.all_pages(&path, |view: &DefinitionView| &view.definition.name)
            .await
    }

    /// Returns the definition of a VM.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn definition(&self, name: &VmName) -> Result<DefinitionView, ClientError> {
        self.get(&format!(
            "/v1/definitions/{name}{}",
            self.fallback_query('?')
        ))
        .await
    }

    /// Creates the VM with this name, or replaces its definition.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn put_definition(
        &self,
        name: &VmName,
        request: &PutDefinition,
    ) -> Result<DefinedView, ClientError> {
        self.call(
            Method::PUT,
            &format!("/v1/definitions/{name}"),
            Some(request),
        )
        .await
    }

    /// Returns the definition that a new VM gets unless its creator chooses otherwise.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn defaults(&self, query: &DefaultsQuery) -> Result<VmDefinition, ClientError> {
        let DefaultsQuery {
            image,
            cdrom,
            own_entry,
            ..
        } = query;
        let mut path = format!("/v1/defaults?image={image}&cdrom={cdrom}&own_entry={own_entry}");
        if query.os == GuestSystem::Windows {
            path += "&os=windows";
        }
        for (name, mib) in [
            ("memory_mib", query.memory_mib),
            ("disk_mib", query.disk_mib),
        ] {
            if let Some(mib) = mib {
                path += &format!("&{name}={mib}");
            }
        }
        self.get(&path).await
    }

    /// Deletes a VM and all its files, if it meets the conditions.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn delete_definition(
        &self,
        name: &VmName,
        conditions: DeleteDefinition,
    ) -> Result<(), ClientError> {
        let id = optional_query("&id", conditions.id);
        let revision = optional_query("&revision", conditions.revision);
        let path = format!(
            "/v1/definitions/{name}?dry_run={}{id}{revision}",
            conditions.dry_run
        );
        self.call(Method::DELETE, &path, None::<&()>).await
    }

    /// Lists the VMs whose labels meet all filters.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn vms_with_labels(
        &self,
        stale: bool,
        filters: &[LabelFilter],
    ) -> Result<Vec<VmView>, ClientError> {
        let path = format!(
            "/v1/vms?stale={stale}{}{}",
            label_query(filters),
            self.fallback_query('&')
        );
        let mut vms = self.all_pages(&path, |vm: &VmView| &vm.name).await?;
        // Nodes before release 0.3.0 ignore the filters.
        vms.retain(|vm| LabelFilter::all_match(filters, &vm.options.labels));
        Ok(vms)
    }

    /// Reads a list of VMs page by page. A long list in one response would delay the writes of its node.
    async fn all_pages<T: serde::de::DeserializeOwned>(
        &self,
        path: &str,
        name: fn(&T) -> &VmName,
    ) -> Result<Vec<T>, ClientError> {
        let mut all: Vec<T> = Vec::new();
        loop {
            let last = all.last().map(name);
            let after = optional_query("&after", last);
            let mut page: Vec<T> = self.get(&format!("{path}&limit={PAGE_VMS}{after}")).await?;
            // Nodes before release 0.3.0 send the whole list each time.
            page.retain(|item| Some(name(item)) > last);
            let is_last = page.len() != PAGE_VMS;
            all.extend(page);
            if is_last {
                return Ok(all);
            }
        }
    }
}

fn label_query(filters: &[LabelFilter]) -> String {
    filters
        .iter()
        .map(|filter| format!("&label={}", escaped(&filter.to_string())))
        .collect()
}
