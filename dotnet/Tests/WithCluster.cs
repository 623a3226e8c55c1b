using System;

namespace Kvorum.Tests
{
    /// <summary>These need the KVORUM_PROXY_ variables of a cluster that has no password.</summary>
    public static class WithCluster
    {
        public static void TheOwnUserIsServedAndNeedsThePasswordOnceThereIsOne()
        {
            string key = Guid.NewGuid().ToString();
            using (Application application = new Application())
            {
                Check.Contains(application.Ask("INCR " + key), ":1");
                application.Child().Kill();
                application.Child(1);
                Check.Contains(application.Ask("INCR " + key), ":2");

                Check.Contains(application.Ask("CONFIG SET requirepass s3cret"), "+OK");
                Check.Eventually(() => application.Ask("PING")?.Contains("NOAUTH") == true, "a password is required");
                Check.Contains(application.Ask("AUTH s3cret", "INCR " + key), ":3");
            }
        }
    }
}
