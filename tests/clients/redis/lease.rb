# ruby-redis: an exclusive lease like the one that GitLab uses.

require "minitest/autorun"
require "redis"
require "securerandom"

HOST, PORT = ENV.fetch("OARLOCK_REDIS").split(",").first.split(":")

class Lease
  RENEW = <<~LUA
    local key, owner, seconds = KEYS[1], ARGV[1], ARGV[2]
    if redis.call("get", key) == owner then
      redis.call("expire", key, seconds)
      return owner
    end
  LUA
  CANCEL = <<~LUA
    local key, owner = KEYS[1], ARGV[1]
    if redis.call("get", key) == owner then
      redis.call("del", key)
    end
  LUA

  def initialize(redis, key, seconds)
    @redis, @key, @seconds, @owner = redis, key, seconds, SecureRandom.uuid
  end

  def obtain = @redis.set(@key, @owner, nx: true, ex: @seconds) && @owner
  def renew = @redis.eval(RENEW, keys: [@key], argv: [@owner, @seconds]) == @owner
  def cancel = @redis.eval(CANCEL, keys: [@key], argv: [@owner])
  def exists? = @redis.exists?(@key)
  def ttl = @redis.ttl(@key).then { |ttl| ttl if ttl.positive? }
end

class LeaseTest < Minitest::Test
  def setup
    @redis = Redis.new(host: HOST, port: PORT)
    @key = "gitlab:exclusive_lease:#{SecureRandom.uuid}"
    @first, @second = Lease.new(@redis, @key, 60), Lease.new(@redis, @key, 600)
  end

  def teardown = @redis.close

  def test_only_one_client_holds_a_lease
    refute @first.exists?
    assert_nil @first.ttl
    assert @first.obtain
    refute @first.obtain
    refute @second.obtain
    refute @second.renew
    assert_nil @second.cancel
    assert @second.exists?
    assert_includes 50..60, @first.ttl
    assert_nil @first.cancel
    refute @first.exists?
    assert @second.obtain
    refute @first.renew
  end

  def test_renewal_restores_the_full_ttl
    assert @first.obtain
    @redis.expire(@key, 10)
    assert @first.renew
    assert_includes 50..60, @first.ttl
  end

  def test_all_leases_are_found_and_reset
    assert @first.obtain
    found = @redis.scan_each(match: "gitlab:exclusive_lease:*").to_a
    assert_includes found, @key
    found.each { |key| @redis.del(key) }
    refute @first.exists?
  end

  def test_pipeline_preserves_command_order
    replies = @redis.pipelined do |pipeline|
      pipeline.set(@key, "a", nx: true, ex: 60)
      pipeline.set(@key, "b", nx: true, ex: 60)
      pipeline.get(@key)
      pipeline.del(@key)
    end
    assert_equal [true, false, "a", 1], replies
  end
end
