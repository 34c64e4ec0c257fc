# Sidekiq, which reads REDIS_URL by itself. The worker loads this file too.
require "sidekiq"

# See ../applications.py.
def record(kind, detail)
  File.write(ENV.fetch("EVENTS"), "#{Time.now.to_f} #{kind} #{detail.tr("\n", " ")}\n", mode: "a")
end

class Run
  include Sidekiq::Job

  def perform(job)
    record("ran", job)
  end
end

return unless $PROGRAM_NAME == __FILE__

(0..).each do |number|
  break if File.exist?("stop")
  job = "job-#{Process.pid}-#{number}"
  begin
    Run.perform_async(job)
    record("accepted", job)
  rescue StandardError => error
    record("error", error.inspect)
  end
  sleep 0.2
end
