# frozen_string_literal: true

# A complete FedCore worker in Ruby, with the standard XML-RPC client and its own safetensors code. See README.md in this folder.

require "json"
require "securerandom"
require "xmlrpc/client"
require_relative "masked_sum"

# The model: 784 inputs, hidden units with ReLU, 10 outputs. It trains on one image at a time. All tensors are flat arrays in row order.
class Perceptron
  CLASSES = 10
  RATE = 0.01

  def initialize(bytes)
    header_size = bytes[0, 8].unpack1("Q<")
    @header = JSON.parse(bytes[8, header_size]).reject { |name, _| name == "__metadata__" }
    data = bytes[(8 + header_size)..]
    @tensors = @header.transform_values { |t| data[t["data_offsets"][0]...t["data_offsets"][1]].unpack("e*") }
    @hidden = @tensors["hidden.bias"].size
  end

  # Makes one step of gradient descent and returns the loss. `pixels` are [index, value] pairs, without the zeros.
  def learn(pixels, label)
    weight, bias, out, out_bias = @tensors.values_at("hidden.weight", "hidden.bias", "output.weight", "output.bias")
    units = bias.dup
    pixels.each { |index, value| @hidden.times { |j| units[j] += value * weight[index * @hidden + j] } }
    units.map! { |unit| unit.positive? ? unit : 0.0 }
    scores = (0...CLASSES).map { |k| out_bias[k] + (0...@hidden).sum { |j| units[j] * out[j * CLASSES + k] } }
    errors = scores.map { |score| Math.exp(score - scores.max) }
    total = errors.sum
    errors.map! { |error| error / total }
    loss = -Math.log([errors[label], 1e-30].max)
    errors[label] -= 1
    back = (0...@hidden).map { |j| units[j].zero? ? 0.0 : (0...CLASSES).sum { |k| errors[k] * out[j * CLASSES + k] } }
    CLASSES.times do |k|
      out_bias[k] -= RATE * errors[k]
      @hidden.times { |j| out[j * CLASSES + k] -= RATE * errors[k] * units[j] }
    end
    @hidden.times { |j| bias[j] -= RATE * back[j] }
    pixels.each { |index, value| @hidden.times { |j| weight[index * @hidden + j] -= RATE * value * back[j] } }
    loss
  end

  # Returns a safetensors file with the same layout as the one that was loaded.
  def to_safetensors
    header = JSON.generate(@header)
    header += " " * (-header.bytesize % 8)
    [header.bytesize].pack("Q<") + header.b + tensors.flatten.pack("e*")
  end

  # Returns the tensors in the order of the file, rounded to float32.
  def tensors = @tensors.sort_by { |name, _| @header[name]["data_offsets"] }.map { |_, values| values.pack("e*").unpack("e*") }
end

# Asks the coordinator for tasks and carries them out.
class Worker
  UNKNOWN_SESSION, REPLACED, BUSY, FINISHED = 1, 2, 7, 8
  GIVE_UP_SECONDS = 600
  NETWORK = [SystemCallError, IOError, SocketError, Timeout::Error].freeze

  def initialize(url, images)
    @url, @images = url, images
    @hello = { "protocol" => "3", "name" => ENV.fetch("FEDCORE_NAME", "worker-#{ENV.fetch('FEDCORE_INDEX', 'ruby')}"),
               "attempt" => Integer(ENV.fetch("FEDCORE_ATTEMPT", "1")), "instance" => SecureRandom.hex(16),
               "samples" => images.size, "client" => "ruby/#{RUBY_VERSION}", "tasks" => %w[train sum], "sum_format" => MaskedSum::FORMAT,
               "partial_work" => true }
    @hello["index"] = Integer(ENV["FEDCORE_INDEX"]) if ENV["FEDCORE_INDEX"]
    @hello["token"] = File.read(ENV["FEDCORE_TOKEN_FILE"]).strip if ENV["FEDCORE_TOKEN_FILE"]
    @last = nil # the last update; it is submitted again if the coordinator repeats its task
  end

  def run
    loop do
      task = call("next_task", @heartbeat_seconds || 1.0) # each call also counts as a heartbeat
      case task["kind"]
      when "train" then deliver(task)
      when "sum" then add_up(task)
      when "stop" then return %w[QuorumLost QuorumUnreachable].include?(task["reason"]) ? 3 : 0
      end
    rescue XMLRPC::FaultException => fault
      return 0 if [REPLACED, FINISHED].include?(fault.faultCode)
      raise unless fault.faultCode == UNKNOWN_SESSION # the coordinator was restarted: register again and ask
      @session = nil
    end
  end

  private

  def deliver(task)
    key = [task["round"], task["base"]["id"]]
    unless @last && @last[0] == key
      @last = nil
      trained = train(task) or return # superseded: the round is over
      @last = [key, *trained]
    end
    _, report, base, model = @last
    report.delete("train_loss") if @sum # this worker masks no metrics, so it reports none
    update = with_heartbeats(task["round"]) { encode(task["round"], base, model) }
    reply = call("submit", task["round"], report.merge(update))
    warn "round #{task['round']}: #{reply['result']} #{reply['reason']}"
    @last = nil if reply["result"] == "rejected"
  end

  # Returns the update in the job's format: weights, or the public keys for masking them.
  def encode(round, base, model)
    return { "weights" => XMLRPC::Base64.new(model.to_safetensors) } unless @sum

    update = EncodedUpdate.new(@encoding, Perceptron.new(base).tensors, model.tensors, @images.size)
    return { "rejection" => update.rejection } if update.rejection

    { "sum" => @sum.offer(round, OpenSSL::Digest.hexdigest("SHA256", base), update) }
  end

  # Performs one step of secure aggregation.
  def add_up(task)
    order, update = task["sum"], { "base" => task["base"]["id"] }
    update["sum"] =
      case @last && @sum.keys? && order["step"]
      when "share" then @sum.share(order["cohort"])
      when "upload"
        answer, masked = with_heartbeats(task["round"]) { @sum.hide(order["encrypted_shares"]) }
        update.merge!(@last[1], "weights" => XMLRPC::Base64.new(masked)) if masked
        answer
      when "agree" then { "signature" => @sum.agree(order["counted"]) }
      when "open" then { "shares" => @sum.open(*order.values_at("counted", "signatures", "encrypted_shares")) }
      else { "unable" => true } # an earlier process had the keys
      end
    call("submit", task["round"], update)
  end

  # Returns the report, the file that the training started from, and the trained model.
  def train(task)
    @sum&.check_work(task["work"])
    base = call("weights", task["base"]["version"])
    model = Perceptron.new(base)
    # Under masks, a repeated training would have to stop at the same image. This worker keeps no such record, so it does all the work.
    work = @sum ? task["work"].slice("epochs") : task["work"]
    began = beat = now
    limit = Float::INFINITY
    count = [(work["epochs"] * @images.size).round, 1].max
    order = Array.new(count.fdiv(@images.size).ceil) { |lap| @images.shuffle(random: Random.new(task["seed"] + lap)) }
    losses = []
    order.flatten(1).first(count).each do |pixels, label|
      losses << model.learn(pixels, label)
      done = losses.size.fdiv(count)
      if now - beat > @heartbeat_seconds
        reply = call("heartbeat", task["round"], done, 0.0)
        return nil if reply["superseded"]
        limit = reply.fetch("train_limit_seconds", limit)
        beat = now
      end
      is_enough = done >= work.fetch("fraction", 1) || now - began >= limit
      break if is_enough && done >= work.fetch("min_fraction", 1)
    end
    fraction = losses.size.fdiv(count)
    report = { "base" => task["base"]["id"], "samples" => @images.size, "train_loss" => losses.sum / losses.size, "seconds" => now - began }
    [report.merge("fraction" => fraction), base, model]
  end

  # Returns the result of a long computation. Without heartbeats meanwhile, a slow machine would count as lost.
  def with_heartbeats(round)
    computation = Thread.new do
      Thread.current.report_on_exception = false # join raises it
      yield
    end
    call("heartbeat", round, 1.0, 0.0) until computation.join(@heartbeat_seconds)
    computation.value
  ensure
    computation.join
  end

  # Calls a method with the current session. If the coordinator is busy or does not answer, retries with randomized backoff.
  def call(method, *params)
    failing_since = nil
    wait = 0.1
    begin
      @client ||= XMLRPC::Client.new2("#{@url}/RPC2", nil, 90)
      register if @session.nil?
      @client.call("fedcore.#{method}", @session, *params)
    rescue *NETWORK, XMLRPC::FaultException => error
      raise if error.is_a?(XMLRPC::FaultException) && error.faultCode != BUSY
      @client, failing_since = nil, failing_since || now
      abort_with(4, "no answer from #{@url}: #{error.message}") if now - failing_since > GIVE_UP_SECONDS
      sleep(rand * wait)
      wait = [wait * 2, 5.0].min
      retry
    end
  end

  def register
    welcome = @client.call("fedcore.register", @hello)
    @session, @heartbeat_seconds = welcome.values_at("session", "heartbeat_seconds")
    @encoding ||= welcome["encoding"]
    @sum ||= MaskedSum.new(welcome) if welcome["masking"]
    @sum&.check_welcome(welcome)
  end

  def now = Process.clock_gettime(Process::CLOCK_MONOTONIC)
end

def abort_with(code, message)
  warn message
  exit code
end

abort_with(2, "usage: ruby worker.rb COORDINATOR_URL IMAGES.csv") unless ARGV.size == 2
images = File.foreach(ARGV[1]).map do |line|
  label, *pixels = line.split(",").map { |field| Integer(field.strip) }
  [pixels.each_with_index.filter_map { |value, index| [index, value / 255.0] if value.positive? }, label]
end
begin
  exit Worker.new(ARGV[0], images).run
rescue XMLRPC::FaultException => fault
  abort_with(2, "refused: #{fault.faultString}")
rescue MaskedSum::Refused => lie
  abort_with(2, "secure aggregation refused: #{lie.message}")
end
