//! Tokens, tenants, TLS and browser checks.

mod access_control;
mod audit;
mod authentication;
mod authorization;
mod ca_reload;
mod certificate_renewal;
mod certificate_validation;
mod cross_site_requests;
mod database_tokens;
mod own_database;
mod private_files;
mod put_file_secrets;
mod tenant_isolation;
mod tls_connections;
mod without_token_file;
