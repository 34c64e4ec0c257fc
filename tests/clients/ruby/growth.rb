# Runs Sidekiq for ../growth.py. The worker process loads this file too.
require "sidekiq"

$stdout.sync = true

class Record
  include Sidekiq::Worker

  def perform(number)
    Sidekiq.redis { |redis| redis.set("last-job", number) }
  end
end

return unless $PROGRAM_NAME == __FILE__

(1..).each do |number|
  Record.perform_async(number)
  sleep 0.3 until Sidekiq.redis { |redis| redis.get("last-job") } == number.to_s
  puts "round done"
end
