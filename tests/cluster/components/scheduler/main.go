// Command coscheduler is kube-scheduler with the Coscheduling plugin of kubernetes-sigs/scheduler-plugins.
//
// That project's own command adds a dozen other plugins and their dependencies. This one shares nearly all of its packages with
// ../kubernetes, so Go's build cache has them as long as both require the same versions.
package main

import (
	"os"

	"k8s.io/component-base/cli"
	"k8s.io/kubernetes/cmd/kube-scheduler/app"
	"sigs.k8s.io/scheduler-plugins/pkg/coscheduling"

	// Registers the plugin's arguments and their defaults.
	_ "sigs.k8s.io/scheduler-plugins/apis/config/scheme"
)

func main() {
	os.Exit(cli.Run(app.NewSchedulerCommand(app.WithPlugin(coscheduling.Name, coscheduling.New))))
}
