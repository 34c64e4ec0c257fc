# Tests an immediate, a scheduled and a large retried job with Sidekiq. The worker process loads this file too.
require "securerandom"
require "sidekiq"
require "sidekiq/api"
require "timeout"
require "tmpdir"

# Sidekiq reads REDIS_URL by default.
QUEUE = ENV["TEST_RUN_ID"] ||= SecureRandom.hex(4)
Sidekiq.configure_server do |config|
  (config.respond_to?(:[]=) ? config : config.options)[:poll_interval_average] = 0.5
end

class CreateFile
  include Sidekiq::Worker
  sidekiq_options queue: QUEUE
  sidekiq_retry_in { 1 }

  def perform(path, flaky = false, _payload = nil)
    if flaky && !File.exist?("#{path}.attempted")
      File.write("#{path}.attempted", "")
      raise "first attempt"
    end
    File.write(path, "")
  end
end

return unless $PROGRAM_NAME == __FILE__

Dir.mktmpdir do |directory|
  paths = %w[immediate scheduled retried].map { |name| File.join(directory, name) }
  CreateFile.perform_async(paths[0])
  CreateFile.perform_in(1, paths[1])
  CreateFile.perform_async(paths[2], true, "x" * (5 << 20))
  worker = spawn("sidekiq", "-r", File.expand_path(__FILE__), "-q", QUEUE, "-c", "2", "-t", "2")
  begin
    Timeout.timeout(120) do
      sleep 0.1 until paths.all? { |path| File.exist?(path) }
      sleep 0.1 until Sidekiq::ProcessSet.new.any? { |process| process["pid"] == worker }
      sleep 0.1 until Sidekiq::Stats.new.processed.positive?
    end
    # The dashboard shows these fields.
    Sidekiq.redis(&:info).fetch_values("redis_version", "uptime_in_days", "used_memory_human", "used_memory_peak_human")
  ensure
    Process.kill("KILL", worker)
    Process.wait(worker)
  end
end
