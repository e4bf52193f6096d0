//! The program `skein`. It joins the command line and the API server, which compile side by side because neither
//! depends on the other.

fn main() -> std::process::ExitCode {
    skein_cli::main(skein_api_server::router)
}
