# Defines Sidekiq's jobs. As a program, it enqueues some and waits until a worker has run them.

require "sidekiq"
require "sidekiq/api"

if ENV["SENTINELS"]
  Sidekiq.configure_server { _1.redis = { url: ENV["REDIS_URL"], sentinels: JSON.parse(ENV["SENTINELS"]) } }
end

class Record
  include Sidekiq::Worker

  def perform(number)
    Sidekiq.redis { |redis| redis.rpush("finished", number) }
  end
end

class Fail
  include Sidekiq::Worker

  def perform
    raise "as planned"
  end
end

if $PROGRAM_NAME == __FILE__
  Record.perform_async(0)
  Sidekiq::Client.push_bulk("class" => Record, "args" => (1..20).map { |number| [number] })
  Record.perform_in(1, 21)
  Sidekiq::ScheduledSet.new.find_job(Record.perform_in(3600, 22)).add_to_queue
  failing = Fail.perform_async
  sleep 0.2 until (entry = Sidekiq::RetrySet.new.find_job(failing))
  entry.kill
  sleep 0.2 until Sidekiq::Stats.new.processed >= 23 && Sidekiq.redis { |redis| redis.llen("finished") } >= 23

  finished = Sidekiq.redis { |redis| redis.lrange("finished", 0, -1) }.map(&:to_i).sort
  raise "these jobs ran: #{finished}" unless finished == (0..22).to_a
  sizes = [Sidekiq::Queue, Sidekiq::ScheduledSet, Sidekiq::DeadSet, Sidekiq::ProcessSet].map { _1.new.count }
  raise "the sets have the sizes #{sizes}" unless sizes == [0, 0, 1, 1]
end
