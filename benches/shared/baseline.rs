//! A minimal actix-web server that replies to every request with one recorded catstore response. Comparing it
//! with catstore isolates catstore's own overhead. It runs as a child process: the benchmark executable with
//! `baseline` as its first argument.

use super::cluster::ExternalServer;
use super::common::free_port;
use super::dataset::{RecordedResponse, get};
use super::{Result, progress};
use actix_web::{App, HttpResponse, HttpServer, rt, web};
use std::fs;
use std::path::Path;

pub struct BaselineServer {
    server: ExternalServer,
}

impl BaselineServer {
    pub fn start(dir: &Path, response: &RecordedResponse) -> Result<BaselineServer> {
        let file = dir.join("baseline.json");
        fs::write(&file, serde_json::to_vec(response)?)?;
        let (port, program) = (free_port(), std::env::current_exe()?.display().to_string());
        let args = ["baseline".to_owned(), port.to_string(), file.display().to_string()];
        let server = ExternalServer::start(&program, port, &args, dir)?;
        if get(port, "baseline") != *response {
            progress("the baseline server's response differs from catstore's");
        }
        Ok(BaselineServer { server })
    }

    pub fn address(&self) -> String {
        self.server.address()
    }

    pub fn stop(self) -> Result<()> {
        self.server.stop()
    }
}

/// Entry point of the child process: `baseline PORT FILE`.
pub fn serve(arguments: &[String]) -> Result<()> {
    let [port, file] = arguments else {
        return Err("usage: baseline PORT FILE".into());
    };
    let port: u16 = port.parse()?;
    let response: RecordedResponse = serde_json::from_slice(&fs::read(file)?)?;
    rt::System::new().block_on(async move {
        let response = web::Data::new(response);
        let server =
            HttpServer::new(move || App::new().app_data(response.clone()).default_service(web::to(respond)));
        server.bind(("127.0.0.1", port))?.run().await
    })?;
    Ok(())
}

async fn respond(response: web::Data<RecordedResponse>) -> HttpResponse {
    let mut builder = HttpResponse::Ok();
    for (name, value) in &response.headers {
        builder.insert_header((name.as_str(), value.as_str()));
    }
    builder.body(response.body.clone())
}
