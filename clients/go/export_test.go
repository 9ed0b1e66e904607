package oarlock

// LimitWaits gives a client its own budget of wait connections. It returns a function that counts
// the acquires that use the budget, in the cluster's queues or locally.
func LimitWaits(client *Client, slots int) (count func() int) {
	budget := newWaitBudget(func() int { return slots })
	client.waits = budget
	return func() int {
		budget.mutex.Lock()
		defer budget.mutex.Unlock()
		total := budget.used
		for _, queue := range budget.queues {
			total += queue.waiters.Len()
		}
		return total
	}
}

// Eventually waits for a condition.
var Eventually = eventually

// WithEscalation runs a test with a short duration, and retries with longer ones.
var WithEscalation = withEscalation
