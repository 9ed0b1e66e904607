// Evidence that the cluster has lost its quorum, for the messages of failed calls and lost locks.
//
// A node without a leader holds a request for up to 10 s before it responds with `no-leader`. Many
// requests end earlier, and the other nodes only refuse the connection, so the errors of the
// attempts would not show the cause. The evidence is shared by all requests of a client, because a
// lock is lost while its renewal is still in flight.

"use strict";

const NO_LEADER = "no reachable node has a leader with a quorum";
const SILENCE = "a connected node does not respond, so the cluster may have lost its quorum";

/** The strongest evidence of a lost quorum since a node last served a request. */
class QuorumHint {
  /** The evidence as a part of a message; empty if there is none. */
  text = "";

  /**
   * Records that the response to an attempt is overdue, if a node has the request.
   * @param {{ sends: number, hasResponse: boolean }} overdue
   */
  recordSilence({ sends, hasResponse }) {
    if (sends > 0 && !hasResponse) {
      this.text ||= SILENCE;
    }
  }

  /**
   * Records the response of a node.
   * @param {number} status
   * @param {unknown} type The type of its error, if any.
   */
  recordResponse(status, type) {
    if (type === "no-leader") {
      this.text = NO_LEADER;
    } else if (status !== 504) {
      // After a 504, the node has had no response from its leader either.
      this.text = "";
    }
  }
}

module.exports = { QuorumHint };
