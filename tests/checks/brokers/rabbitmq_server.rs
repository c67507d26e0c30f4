//! A dedicated RabbitMQ server, which a test can stop and start again.

use std::env;
use std::process::{Command, Stdio};

use tests::process::Process;
use tests::{TempDir, free_port, temp_dir};

use crate::deployment::wait_until;

pub struct RabbitMqServer {
    process: Option<Process>,
    amqp_port: u16,
    distribution_port: u16,
    data: TempDir,
}

impl RabbitMqServer {
    pub fn stopped() -> Self {
        Self {
            process: None,
            amqp_port: free_port(),
            distribution_port: free_port(),
            data: temp_dir(),
        }
    }

    pub fn url(&self) -> String {
        format!("amqp://127.0.0.1:{}/%2f", self.amqp_port)
    }

    pub async fn start(&mut self) {
        let script = env::var("RABBITMQ_SCRIPT").expect("brokers.sh sets RABBITMQ_SCRIPT");
        let mut command = Command::new(script);
        command.arg(self.data.path()).stdout(Stdio::null());
        command.args([self.amqp_port, self.distribution_port].map(|port| port.to_string()));
        let process = Process::spawn(&mut command).unwrap();
        wait_until("RabbitMQ accepts connections", async || {
            assert_eq!(process.exit_status(), None);
            let connection = lapin::Connection::connect(&self.url(), Default::default()).await;
            connection.is_ok()
        })
        .await;
        self.process = Some(process);
    }

    pub async fn stop(&mut self) {
        let process = self.process.take().unwrap();
        process.terminate();
        wait_until("RabbitMQ exits", async || process.exit_status().is_some()).await;
    }
}
