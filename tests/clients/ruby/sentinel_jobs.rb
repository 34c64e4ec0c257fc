# The Sidekiq workload of tests/machines/sentinel.py. The worker process loads this file too.
#
# Usage: ruby sentinel_jobs.rb SECONDS HOST...
require "json"
require "sidekiq"
require "sidekiq/api"

hosts = (ENV["SENTINELS"] ||= ARGV.drop(1).join(" ")).split
sentinels = hosts.map { |host| { host: host, port: 26379 } }
settings = { url: "redis://mymaster", role: :master, sentinels: sentinels, connect_timeout: 0.5, read_timeout: 2.5 }
Sidekiq.configure_server { |config| config.redis = settings }
Sidekiq.configure_client { |config| config.redis = settings }

class Record
  include Sidekiq::Worker
  sidekiq_retry_in { 1 }

  def perform(number) = File.write("done", "#{number}\n", mode: "a")
end

return unless $PROGRAM_NAME == __FILE__

def now = Process.clock_gettime(Process::CLOCK_MONOTONIC)
def done = File.exist?("done") ? File.readlines("done").map(&:to_i) : []

Sidekiq.logger.level = :fatal
spawn("sidekiq", "-r", File.expand_path(__FILE__), "-c", "4", out: :err)
Record.perform_async(0)
sleep 0.1 while done.empty?
$stdout.puts("started")
$stdout.flush
acknowledged, outage = [], 0
started = last = now
(1..).each do |number|
  break if now > started + ARGV[0].to_f
  sleep 0.01
  Record.perform_async(number)
  acknowledged << number
  outage, last = [outage, now - last].max, now
rescue StandardError
  next
end
sleep 0.1 until (acknowledged - done).empty? || now > last + 15
puts({ acknowledged: acknowledged.size, lost: (acknowledged - done).size, outage: outage }.to_json)
